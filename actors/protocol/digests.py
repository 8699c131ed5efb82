"""Comparing digests, the checksums of the replicas' weights, and undoing the work of a replica with wrong weights.

The digest that more than half of the replicas have is right. A replica with another digest is released, and the steps
that it contributed to since its digest last agreed with another's are computed again.

Without a majority, as with two replicas that differ, all replicas are released. The next replica replays the ledger,
and its digest breaks the tie. A replica that is alone cannot be compared, so its snapshots are trusted. Beside
a silent or a stuck one it is not alone: its digest is not recorded then, so nobody loads that snapshot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from actors.membership.names import replica_guest
from actors.protocol.assign import await_rewind, discard_results, is_late, release, request_rewind
from actors.protocol.guests import awaited, has_trusted_digest, may_end_run
from actors.protocol.member import Status
from actors.protocol.messages import Action, Finish, Item, Warn
from actors.protocol.state import Phase, State
from actors.protocol.suspects import expected_back
from zoray.step.records import Kind

_KEPT_STEPS = 64
"""Steps whose digests are kept for replicas that give theirs late."""

_MAX_DISAGREEMENTS = 3
"""Number of digest mismatches in a row that a run survives."""


def compare_digests(state: State, now: float, actions: list[Action]) -> bool:
    """Compare this step's digests, and release replicas with wrong weights. Return whether the step can end now."""
    if _snapshot_needs_digests(state, now) or _dispute_needs_digests(state, now):
        return False
    if not state.digests:
        return True
    right = _majority(state, state.step, state.digests)
    if not right:
        state.comparing_all = True
        if state.present and not any(awaits_digest(state, name) for name in state.members):
            values = ", ".join(f"{name}: {digest:016x}" for name, digest in sorted(state.digests.items()))
            text = f"replicas disagree on the weights at step {state.step}, without a majority, so all are replaced"
            actions.append(Warn(f"{text}. Their checksums are {values}"))
            others = "those of another replica, and neither has a majority"
            first = state.step
            if state.disagreements >= _MAX_DISAGREEMENTS and all(map(may_end_run, state.digests)):
                # The run ends, so no successor breaks the tie. Only what one replica has done alone stays trusted.
                first = sorted(state.unproven.get(name, state.step) for name in state.digests)[1]
                request_rewind(state, first, "a replica with wrong weights", actions, ends=True)
            _release_wrong(state, state.step, list(state.digests), others, first, actions)
        return False
    if len(right) > 1 or _is_alone(state):
        state.agreed = state.digests[right[0]]
    if wrong := [name for name, digest in state.digests.items() if digest != state.digests[right[0]]]:
        _undo(state, state.step, wrong, len(right), actions)
    return state.takes_results and state.missing == 0


def compare_late_digests(state: State, step: int, actions: list[Action]) -> None:
    """Compare a digest of an earlier step, which still proves a replica right or wrong."""
    digests = state.late_digests[step]
    right = _majority(state, step, digests)
    if len(right) < 2:
        return
    if wrong := [name for name in digests if digests[name] != digests[right[0]] and name in state.members]:
        _undo(state, step, wrong, len(right), actions)


def disputing(state: State) -> list[str]:
    """Return the members in the latest earlier comparison if their digests differ, and otherwise an empty list.

    Such a *dispute* is left when digests arrive after their step, and none has a majority.
    """
    for digests in reversed(state.late_digests.values()):
        names = [name for name in digests if state.status(name).is_present]
        if len(names) > 1:
            return names if len({digests[name] for name in names}) > 1 else []
    return []


def awaits_digest(state: State, name: str) -> bool:
    """Return whether a comparison of all digests still waits for this member's.

    At the end of the run, it does not wait for a guest that has contributed nothing.
    """
    if name in state.digests or not state.status(name).owes_digest:
        return False
    if state.phase is not Phase.CLOSING or name in state.unproven or not replica_guest(name):
        return True
    return name in awaited(state.present)


def missed_digests(state: State) -> set[str]:
    """Return the replicas that have contributed since their last good digest, and have given none in this step."""
    return state.unproven.keys() - state.digests.keys()


def inherit_unproven(state: State, name: str) -> None:
    """Let a guest's replica that joins soon after a change of coordinator answer for that guest's earlier steps.

    It keeps its weights when the coordinator or the whole lead is lost, but may get another name.
    """
    since = work_to_inherit(state).get(replica_guest(name))
    if since is not None:
        state.unproven[name] = min(state.step, since)


def work_to_inherit(state: State) -> Mapping[str, int]:
    """Return `State.earlier_work` for as long as the replicas of earlier coordinators may still come back."""
    return state.earlier_work if state.step - state.started < _KEPT_STEPS else {}


def keep_digests(state: State) -> None:
    """Keep the digests of the step that ends, for replicas that give theirs late."""
    if state.comparing:
        state.late_digests[state.step] = state.digests
        while len(state.late_digests) > _KEPT_STEPS:
            del state.late_digests[next(iter(state.late_digests))]


def _is_alone(state: State) -> bool:
    """Return whether the only digest is trusted, because no other replica could confirm it, be it silent or stuck."""
    if state.phase is Phase.CLOSING:
        return not missed_digests(state) and len(awaited(state.members)) <= 1
    is_only_one = len(awaited(state.members)) == 1 and not state.expected
    return is_only_one and has_trusted_digest(state.members, state.digests)


def _snapshot_needs_digests(state: State, now: float) -> bool:
    """Return whether this step must wait for digests, because it has a snapshot.

    New replicas start from a snapshot only if the step's digest was recorded with its commit. That takes two replicas,
    if the run has two that reply in time.
    """
    if state.phase is not Phase.PROBING or Item(Kind.SNAPSHOT, state.step) not in state.work:
        return False
    members = awaited(state.present).values()
    expected = sum(member.status.gets_work and not is_late(state, member, now) for member in members)
    lacks_trusted = expected > 0 and not has_trusted_digest(state.present, state.digests)
    expected += len(expected_back(state, now))  # this matters only while a single replica is left
    return len(state.digests) < min(2, expected) or lacks_trusted


def _dispute_needs_digests(state: State, now: float) -> bool:
    """Return whether this step must wait for the digest of a replica in a dispute. A late one would not settle it."""
    if not state.comparing_all:
        return False
    members = (state.members[name] for name in disputing(state) if name not in state.digests)
    return any(member.status is Status.WORKING and not is_late(state, member, now) for member in members)


def _majority(state: State, step: int, digests: dict[str, int]) -> list[str]:
    """Return the replicas whose digest has a majority, or an empty list. If they are two or more, mark them proven."""
    winner, count = Counter(digests.values()).most_common(1)[0]
    if count * 2 <= len(digests):
        return []
    right = [name for name, digest in digests.items() if digest == winner]
    if len(right) > 1:
        state.disagreements = 0
        for name in right:
            if state.unproven.get(name, step) < step:
                state.unproven[name] = step
            if name in state.members and not state.members[name].proven:
                state.members[name] = replace(state.members[name], proven=True)
    return right


def _undo(state: State, step: int, wrong: list[str], right: int, actions: list[Action]) -> None:
    """Release replicas with wrong weights, and go back to the first step that they may have spoiled."""
    first = min((state.unproven[name] for name in wrong if name in state.unproven), default=state.step)
    request_rewind(state, first, "a replica with wrong weights", actions)
    _release_wrong(state, step, wrong, f"those of {right} other replicas", first, actions, is_proven=True)
    for name in wrong:
        state.digests.pop(name, None)
        state.late_digests = {
            at: {other: digest for other, digest in digests.items() if other != name}
            for at, digests in state.late_digests.items()
        }
    await_rewind(state, first, actions)


def _release_wrong(
    state: State,
    step: int,
    names: list[str],
    others: str,
    last_good: int,
    actions: list[Action],
    is_proven: bool = False,
) -> None:
    """Release replicas with wrong weights, and discard their uncommitted results. End the run if this keeps happening.

    Args:
        others: End of the message "its weights differ from ...".
        last_good: Step at which the run would end.
        is_proven: Whether a majority has other weights.
    """
    for name in names:
        if name in state.members:
            state.count("diverged")
            reason = f"its weights at step {step} differ from {others}"
            release(state, name, reason, actions, fault=True, is_proven=is_proven)
    discard_results(state, names)
    state.disagreements += all(map(may_end_run, names))  # a guest that is wrong again and again is turned away
    if state.disagreements > _MAX_DISAGREEMENTS:
        text = f"replicas disagreed on the weights {state.disagreements} times in a row, last at step {step}"
        advice = "a machine computes wrongly: find out which by `zoray verify` on each, then resume without it"
        state.end(Finish("numerics", max(last_good, state.floor), text, advice), actions)
