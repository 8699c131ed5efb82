"""Suspects: replicas with a process on a silent machine, one that does not answer health checks.

A suspect gets no work, others run its items, and no step waits for its digest or its check. It keeps its weights, and
its earlier steps are still rewound if it turns out to be faulty. Its replies still count, and it gets work again as
soon as its machines answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain

from actors.membership.rebalancing import LONG_SILENCE
from actors.protocol.assign import queue_again
from actors.protocol.member import Status
from actors.protocol.messages import Item
from actors.protocol.passes_per_step import note_loss
from actors.protocol.state import State
from zoray.step.records import EncodedGradient, Kind, PassResult, SplitSketches


def follow_silence(state: State, names: Iterable[str], now: float) -> None:
    """Suspect those of the replicas whose machines are silent, and take back those whose machines answer again."""
    dropped: list[Item] = []
    for name in [name for name in names if state.members[name].is_silent != _is_silent(state, name)]:
        member = state.members[name]
        if member.is_silent:
            _take_back(state, name, now)
            continue
        state.members[name] = replace(member, is_silent=True)
        state.idle.pop(name, None)
        dropped += member.assigned
        if member.owes(Kind.PASS):
            state.has_lost_pass = True
            note_loss(state, now)
    queue_again(state, list(dict.fromkeys(dropped)))


def _take_back(state: State, name: str, now: float) -> None:
    """End a suspicion. The replica is busy until it has replied to its items, which the silence does not make late."""
    member = state.members[name] = replace(state.members[name], is_silent=False, since=now)
    state.queue = tuple(item for item in state.queue if item not in member.assigned)
    if not member.assigned:
        state.idle[name] = None


def expected_back(state: State, now: float) -> set[str]:
    """Return the suspects whose silence is so short that it may be a hiccup of the network."""
    return {
        name
        for name, member in (state.members.items() if state.silent_machines else ())
        if member.status is Status.SUSPECT
        and all(now - state.silent_machines.get(node, now) < LONG_SILENCE for node in state.machines[name])
    }


def stranded_slices(state: State) -> list[EncodedGradient]:
    """Return the step's large gradients that are still on a silent machine, where reducers cannot fetch them."""
    results = chain(state.results.values(), *state.votes.values())
    payloads = (result.payload for result in results if _is_silent(state, result.replica))
    sketches = (payload.sketches for payload in payloads if isinstance(payload, PassResult))
    return [message for message in sketches if isinstance(message, SplitSketches)]


def _is_silent(state: State, name: str) -> bool:
    return not state.silent_machines.keys().isdisjoint(state.machines.get(name, ()))
