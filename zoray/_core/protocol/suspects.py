"""Suspects: replicas with a process on a silent machine, one that does not answer health checks.

A suspect is moved from `State.members` to `State.suspects`. So it gets no work, others run its items, and no step waits
for its digest or its check. It keeps its weights, and its earlier steps are still rewound if it turns out to be faulty.
Its replies still count, and it is a member again as soon as its machines answer.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain

from zoray._core.protocol.assign import queue_again
from zoray._core.protocol.membership import LONG_SILENCE
from zoray._core.protocol.messages import Kind
from zoray._core.protocol.state import State
from zoray._core.records import EncodedGradient, PassResult, SplitSketches


def follow_silence(state: State, now: float) -> None:
    """Set aside the replicas on silent machines, and take back those whose machines answer again."""
    for name in [name for name in state.suspects if not _is_silent(state, name)]:
        state.suspects[name] = replace(state.suspects[name], since=now)  # the silence does not make its items late
        take_back(state, name)
    for name in [name for name in state.members if _is_silent(state, name)]:
        state.suspects[name] = state.members.pop(name)
        state.idle.pop(name, None)
        queue_again(state, state.suspects[name].assigned)
        state.has_lost_pass |= state.suspects[name].owes(Kind.PASS)


def take_back(state: State, name: str) -> None:
    """Make a suspect a member again. It is busy until it has replied to the items that it had."""
    member = state.members[name] = state.suspects.pop(name)
    state.queue = tuple(item for item in state.queue if item not in member.assigned)
    if not member.assigned:
        state.idle[name] = None


def expected_back(state: State, now: float) -> set[str]:
    """Return the suspects whose silence is so short that it may be a hiccup of the network."""
    return {
        name
        for name in state.suspects
        if all(now - state.silent_machines.get(node, now) < LONG_SILENCE for node in state.machines[name])
    }


def stranded_slices(state: State) -> list[EncodedGradient]:
    """Return the step's large gradients that are still on a silent machine, where summers cannot fetch them."""
    results = chain(state.results.values(), *state.votes.values())
    payloads = (result.payload for result in results if _is_silent(state, result.replica))
    sketches = (payload.sketches for payload in payloads if isinstance(payload, PassResult))
    return [message for message in sketches if isinstance(message, SplitSketches)]


def _is_silent(state: State, name: str) -> bool:
    return not state.silent_machines.keys().isdisjoint(state.machines.get(name, ()))
