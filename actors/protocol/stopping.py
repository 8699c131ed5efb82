"""Stopping a run: a check of the slopes since the last one, and then a comparison of the weights.

The check uses the passes of the step in progress that are done or running, and that step is not committed. A resume
could not make up for it, because the fault of one process ends with that process.
"""

from __future__ import annotations

from itertools import chain

from actors.protocol.assign import deadline, is_joining_pass, release
from actors.protocol.checks import check_passes, missed_by_check
from actors.protocol.decide import drop_lost
from actors.protocol.disputes import dispute
from actors.protocol.member import Status
from actors.protocol.messages import Action, Finish, Item, Rewind, Warn
from actors.protocol.opening import set_out_work
from actors.protocol.pairing import independence, voters
from actors.protocol.state import Phase, State
from zoray.step.records import Kind, PassesLost

_STOP_TIMEOUT = 10.0
"""Seconds that a run which is stopped waits for a snapshot, whose storage may hang, and at least for its check."""

_CHECK_PASSES = 3
"""Number of passes that the check may take: one that runs, its repetition, and a third result."""


def stop(state: State, now: float, actions: list[Action]) -> None:
    """Begin to stop. A second request ends the run at once, and so does one before any new step."""
    new = state.step - state.started
    is_at_once = state.stopping or not new
    state.stopping = True
    if is_at_once:
        dispute(state, actions)
        step = min([state.step, *(action.step for action in actions if isinstance(action, Rewind))])
        text = f"stopped at step {step}" + (", without a final check of the weights" if new else "")
        if state.phase is not Phase.FINISHED:
            state.end(Finish("stopped", step, text), actions)
    elif state.phase is Phase.PROBING and state.settings.check_share and (state.contested or _can_check(state)):
        _begin_check(state, now)
    else:
        _compare_weights(state, now, missed=frozenset())


def check_before_stop(state: State, now: float, actions: list[Action]) -> None:
    """Go on with the check. Once that is done, has failed or takes too long, compare the weights."""
    owners = {member.owner for member in state.present.values()}
    limit = max([_STOP_TIMEOUT, *(_CHECK_PASSES * deadline(state, Kind.PASS, owner) for owner in owners)])
    if state.failures or not owners or now - state.opened > limit:
        dispute(state, actions)
        missed = state.owing
    else:
        try:
            if state.missing or not check_passes(state, now, actions):
                return
        except PassesLost as error:
            drop_lost(state, error, actions)
            return
        missed = missed_by_check(state)
    if state.phase is Phase.PROBING:
        _compare_weights(state, now, missed)


def leave_stragglers(state: State, now: float, actions: list[Action]) -> None:
    """Keep a run that is stopped from waiting for a stuck replica or a slow snapshot."""
    for name, member in tuple(state.present.items()):
        is_slow_writer = member.kind is Kind.SNAPSHOT and now - state.opened > _STOP_TIMEOUT
        if is_slow_writer or (member.status is Status.STUCK and member.items):
            text = f"the run stops without the {member.items[0]}, which {name} has not finished"
            actions.append(Warn(f"{text}; the weights of {name} are not compared with the others"))
            release(state, name, "the run stops", actions)


def _can_check(state: State) -> bool:
    independent = independence(state)
    present = state.present
    return any(independent(name, other) for name in state.unchecked.keys() & present.keys() for other in present)


def _begin_check(state: State, now: float) -> None:
    """Reduce the step to the passes that are done or running, and to at least one of each owner that has replicas."""
    owner = state.settings.owner
    running = chain.from_iterable(member.assigned for member in state.present.values())
    passes = sorted(item for item in state.work if item.kind is Kind.PASS and not is_joining_pass(state, item))
    kept = {*state.results, *running}.intersection(passes) | state.votes.keys()
    lacking = {member.owner for member in state.present.values()} - set(map(owner, kept))
    firsts: dict[str, Item] = {owner(item): item for item in reversed(passes) if owner(item) in lacking}
    state.work = frozenset(kept.union(firsts.values()))
    state.results = {item: result for item, result in state.results.items() if item in state.work}
    state.queue = tuple(item for item in state.queue if item in state.work)
    state.plan = {}
    state.ahead = frozenset()
    state.early = {}
    state.left_out = frozenset()
    state.failures = {}
    state.opened = now
    state.checked = True
    state.owing = frozenset(state.unchecked.keys() & state.members.keys())
    state.due = state.owing.difference(state.repeating, *map(voters, state.votes.values()))


def _compare_weights(state: State, now: float, missed: frozenset[str]) -> None:
    digests = state.disputed_digests
    set_out_work(state, now)
    state.digests = digests
    state.missed_check = missed
