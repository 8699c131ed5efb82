"""Checks of gradients. They find a replica that has the right weights but sends wrong slopes: a faulty GPU, or a liar.

At random steps, when all results are in, idle replicas repeat passes that ran on other machines. A pass's *author* is
the replica that ran it first, and each of its results is a *vote*. The passes are chosen from a secret seed, after
their results were sent. Without a delay, a replica cannot tell a repeated pass from any other.

Votes from one platform must have the same bits, and others must agree within a `tolerance`.

If two votes differ, more replicas repeat the pass until two machines agree. A replica that differs from those two is
*convicted*: it is released, its devices are avoided, and the steps that it contributed to since its last good check
are computed again. Each replica that then joins on its machine is on *probation*: it is checked in its first step, and
again after 4, 16, ... steps, until the usual checks are as frequent. If no two machines agree, see `disputes`.

A check costs the time of one pass however many replicas take part, so all of them are checked at once (`pairing`).
While one replica repeats the pass of a silent replica, the others are idle anyway, so the next check is made then.
Later checks are spaced out to make up for it, so that the run has no more checks than `check_share` asks for.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from itertools import chain, combinations
from typing import NamedTuple

from actors.membership.machine_record import Avoid
from actors.membership.names import replica_guest
from actors.protocol.assign import await_rewind, release, request_rewind
from actors.protocol.disputes import (
    awaits_partner,
    awaits_third,
    dispute,
    forget_work,
    note_agreement,
    note_witnesses,
)
from actors.protocol.guests import trusted
from actors.protocol.messages import Action, Finish, Item
from actors.protocol.pairing import (
    ask_another,
    authors,
    check_neighbors,
    check_remaining,
    defer_votes,
    independence,
    is_awaited,
    knows_checks,
    pair_up,
    replace_lost_checkers,
    slow_replicas,
    voters,
)
from actors.protocol.speeds import round_times
from actors.protocol.state import Phase, Result, State, Unchecked
from actors.protocol.suspects import expected_back
from actors.protocol.tolerance import Tolerance
from zoray.step.records import Kind, PassesLost, PassResult

_MAX_CONVICTIONS = 3
"""Number of convictions in a row that a run survives on a machine that it cannot avoid, such as its only one."""

_FIRST_GAP = 10
"""Most rounds of passes before a job's first check. A GPU that is bad from the start then spoils few steps."""

_PROBATION_FACTOR = 4
"""Factor by which the steps between the checks of a replica on probation grow."""

_JUST_BEGUN = 0.1
"""Share of its usual time up to which a running pass counts as just begun. A check then adds little to the step."""

_MOST_SPARE_CHECKS = 10
"""Maximum of `State.spare_checks`. Early checks beyond it do not postpone later ones."""

_KEPT_DEPARTED = 1024
"""Number of ended replicas whose unchecked work is remembered, in case their machine turns out to be faulty."""

_RARELY = 20
"""Fewest checks between two convictions by bits alone. If bits differ more often, the kernels may be the cause."""


class _Agreements(NamedTuple):
    """The pairs of replicas whose results of a pass are within the tolerance, and those whose bits are the same."""

    close: set[frozenset[str]]
    identical: set[frozenset[str]]


def check_passes(state: State, now: float, actions: list[Action]) -> bool:
    """Start or continue the check of a step that has all its results. Return whether the step can be committed."""
    is_last = bool(state.settings.check_share) and state.has_final_check
    if is_last and (state.expected or expected_back(state, now)):  # no later check would cover them
        return False
    if awaits_partner(state, now) or not _judge_deferred(state, now, actions):
        return False
    if not state.checked:
        state.checked = True
        if _is_due(state):
            _begin_check(state)
    if state.due:
        pair_up(state, now, actions)
    replace_lost_checkers(state, now, actions)
    repeating = (name for name, item in state.repeating.items() if item in state.members[name].assigned)
    if state.due or any(is_awaited(state, name, now) for name in repeating):
        return False
    state.repeating = {}
    if state.votes:
        compare = partial(_agreements, state.settings.tolerance, dict(state.votes))
        by_item = state.compute(chain(*state.votes.values()), compare, now, actions) or {}
        independent = independence(state)
        for item, agreements in by_item.items():
            if state.phase is Phase.PROBING and item in state.votes:
                _settle(state, item, agreements, independent, now, actions)
    if state.contested and not state.votes and state.phase is Phase.PROBING:
        dispute(state, actions)
    if state.cleared and not state.votes:
        _clear(state)
    if is_last and state.phase is Phase.PROBING and not state.votes:
        check_remaining(state, now, actions)
        if not state.votes:
            check_neighbors(state, now, actions)
    is_done = state.phase is Phase.PROBING and not state.votes and state.missing == 0
    if is_done and not is_last:
        defer_votes(state, now, actions)
    return is_done


def check_while_idle(state: State, now: float, actions: list[Action]) -> None:
    """Begin a check if most replicas are idle, and the step's last passes have just begun. `check_passes` ends it."""
    if state.checked or state.queue or not state.settings.check_share or state.settings.delay:
        return
    busy = [member for member in state.present.values() if member.items]
    have_begun = all(
        member.kind is Kind.PASS and now - member.since <= _JUST_BEGUN * member.pass_seconds for member in busy
    )
    if have_begun and 0 < len(busy) <= len(state.idle) and authors(state) and not state.has_final_check:
        state.checked = True
        _begin_check(state)
        pair_up(state, now, actions)


def _begin_check(state: State) -> None:
    state.due = frozenset(authors(state) | state.unchecked.keys())
    state.owing = state.due.intersection(state.machines)
    for name in _due_on_probation(state):
        checks = (state.members[name].probation or 0) + 1
        is_over = _PROBATION_FACTOR**checks * _share(state) >= 1
        state.members[name] = replace(state.members[name], probation=None if is_over else checks)
    if state.has_lost_pass or state.spare_checks:
        spare = state.spare_checks + 1 - (state.rounds_unchecked + 1) * _share(state)
        state.spare_checks = min(max(0.0, spare), _MOST_SPARE_CHECKS)
    state.rounds_unchecked = 0


def _due_on_probation(state: State) -> list[str]:
    """Return the step's authors that are on probation, and have gone unchecked for as long as that allows."""
    members = ((name, state.members.get(name)) for name in authors(state)) if state.distrusted else ()
    return [
        name
        for name, member in members
        if member is not None
        and member.probation is not None
        and state.step - state.unchecked.get(name, (state.step,))[0] >= _PROBATION_FACTOR**member.probation - 1
    ]


def note_unchecked(state: State) -> None:
    """Record a committed step as unchecked work of its authors, and count its rounds toward the next check."""
    state.missed_check = missed_by_check(state)
    if state.settings.check_share:
        for name in authors(state):
            state.unchecked.setdefault(name, Unchecked(state.step, state.devices_of(name)))
    departed = [name for name in state.unchecked if name not in state.members]
    for name in departed[:-_KEPT_DEPARTED]:
        del state.unchecked[name]
    known = state.members.keys() | {result.replica for result in state.early.values()}
    state.machines = {name: nodes for name, nodes in state.machines.items() if name in known}
    state.devices = {name: devices for name, devices in state.devices.items() if name in known}
    state.platforms = {name: platform for name, platform in state.platforms.items() if name in known}
    state.rounds_unchecked += _rounds(state)


def missed_by_check(state: State) -> frozenset[str]:
    """Return the replicas that this step's check should have covered, and could not for lack of a second result."""
    if state.disputes and not state.asked:
        return state.owing.union(filter(state.is_disputed, authors(state)))
    repeated = (state.results[item] for item in state.asked if item in state.results)
    was_blind = not all(math.isfinite(_result(result).loss) for result in repeated)
    return state.owing if state.owing and (was_blind or _lacked_replicas(state)) else frozenset()


def _rounds(state: State) -> int:
    """Return how many checks would take as long as the step's passes. A check waits for all but slow ones."""
    seconds = {name: time or 1.0 for name, time in round_times(state, Kind.PASS).items()}
    present = state.present
    due = state.unchecked.keys() & present.keys() - slow_replicas(state)
    slowest = max((present[name].rounds_for(Kind.PASS, 1) * seconds[name] for name in due), default=0.0)
    in_a_check = sum(member.width * (slowest / seconds[name]) for name, member in present.items())
    return math.ceil(len(state.settings.committer.passes) / max(1.0, in_a_check))


def _lacked_replicas(state: State) -> bool:
    """Return whether this step's check had to do without a replica that is away, has ended or has failed."""
    asked = set(chain(*state.asked.values()))
    has_absent = not all(member.status.owes_check for member in state.members.values())
    return has_absent or bool(asked & state.owing or (asked | state.owing) - state.members.keys())


def _share(state: State) -> float:
    """Return the share of the time for checks. All replicas are checked together, so a guest raises it for all."""
    settings = state.settings
    if settings.trusted_check_share is None or any(map(replica_guest, state.members)):
        return settings.check_share
    return settings.trusted_check_share


def _is_due(state: State) -> bool:
    """Return whether it is time for a check.

    Checks are 1 / check_share rounds of passes apart on average, and 1.5 / check_share at most. The last step has one.
    """
    share = _share(state)
    if not share or len(state.members if state.may_be_last else state.present) < 2:
        return False
    # The n-th root of a uniform number has the mean n / (n + 1). Any gap may come up, so no step is safe for a liar.
    draw = random.Random(f"{state.secret}/{state.counters.checks}").random()
    gap = 1.5 * draw ** (1 / (2 + 2 * state.spare_checks)) / share
    gap = gap if state.counters.checks else min(gap, _FIRST_GAP)
    is_disputed = any(dispute.item.step == state.step for dispute in state.disputes.values())
    is_needed = state.may_be_last or is_disputed or bool(_due_on_probation(state))
    return share == 1 or state.rounds_unchecked + 1 >= gap or is_needed


def _judge_deferred(state: State, now: float, actions: list[Action]) -> bool:
    """Compare the deferred votes that have arrived, and check now those that differ. Return whether that is done."""
    for name, (item, _, _, first, own) in sorted(state.deferred.items()):
        if own is None:
            continue
        votes = (first, own)
        if not all(state.status(voter).is_present for voter in voters(votes)):  # its gradient may be out of reach
            del state.deferred[name]
            state.lagging |= {name}
            continue
        try:
            compared = state.compute(votes, partial(_agreements, state.settings.tolerance, {item: votes}), now, actions)
        except PassesLost:
            del state.deferred[name]
            state.lagging |= {name}
            raise
        if compared is None:
            return False
        del state.deferred[name]
        state.count("checks")
        if not _agree(state, compared[item], *votes):
            _contest(state, item, compared[item], votes)
            state.checked = True
            state.due |= set(voters(votes))
        elif _is_telling(state, *votes):
            note_agreement(state, voters(votes))
            note_witnesses(state, voters(votes))
            for checked in _covered(state, voters(votes)):
                entry = state.unchecked[checked]
                state.unchecked[checked] = entry._replace(since=max(entry.since, item.step))
            if state.members[name].worked <= item.step and name not in authors(state):
                for checked in _covered(state, [name]):
                    del state.unchecked[checked]
                state.due -= {name}
                state.owing -= {name}
    return True


def _settle(
    state: State,
    item: Item,
    agreements: _Agreements,
    independent: Callable[[str, str], bool],
    now: float,
    actions: list[Action],
) -> None:
    """Judge the votes on a pass: clear the voters, convict those that are wrong, or ask one more replica."""
    agree = partial(_agree, state, agreements)
    votes = state.votes[item]
    pairs = ((one, other) for one, other in combinations(votes, 2) if independent(one.replica, other.replica))
    right = max((pair for pair in pairs if agree(*pair)), key=lambda pair: _are_alike(state, *pair), default=None)
    if right is None:
        if not all(agree(*pair) for pair in combinations(votes, 2)):
            _contest(state, item, agreements, votes)
        if ask_another(state, item, now, actions) or (item in state.contested and awaits_third(state, item, now)):
            return
    close = (pair for pair in combinations(votes, 2) if frozenset(voters(pair)) in agreements.close)
    if right and not all(agree(*pair) for pair in close) and not _may_convict_by_bits(state, right):
        _contest(state, item, agreements, votes)
        right = None
    del state.votes[item]
    # Replicas that were paired on the only machine do not vouch for each other once another machine has joined.
    if right is None and all(agree(votes[0], vote) for vote in votes[1:]):
        return
    state.count("checks")
    finite = tuple(vote for vote in votes if math.isfinite(_result(vote).loss))
    if not finite:  # a faulty machine gives the same NaN
        state.contested.pop(item, None)
        return
    state.owing -= set(voters(votes))
    if right is None and len(finite) == 1 and (trusted(voters(finite)) or not trusted(voters(votes))):
        _convict(state, item, [vote.replica for vote in votes if vote is not finite[0]], finite, actions)
    elif right is None:
        return  # it stays contested, unless another vote convicts one of them
    elif wrong := [vote.replica for vote in votes if not any(agree(vote, other) for other in right)]:
        _convict(state, item, wrong, right, actions)
    else:
        state.contested.pop(item, None)
        note_agreement(state, voters(votes))
        repeated = {state.results[other].replica for other in state.asked if other in state.results}
        for vote in votes:
            witnesses = (other for other in right if independent(vote.replica, other.replica) and agree(vote, other))
            if any(_is_telling(state, other, vote) for other in witnesses):
                state.convictions = 0
                if vote is votes[0] or not (knows_checks(state, vote.replica) and vote.replica in repeated):
                    state.cleared |= {vote.replica}


def _agree(state: State, agreements: _Agreements, one: Result, other: Result) -> bool:
    agreeing = agreements.identical if _are_alike(state, one, other) else agreements.close
    return one is other or frozenset(voters((one, other))) in agreeing


def _is_telling(state: State, one: Result, other: Result) -> bool:
    """Return whether it shows anything that two results agree."""
    is_finite = math.isfinite(_result(one).loss)
    return is_finite and (_are_alike(state, one, other) or state.settings.tolerance.is_telling(_result(one)))


def _are_alike(state: State, one: Result, other: Result) -> bool:
    """Return whether two honest results would have the same bits."""
    platform = state.platforms.get(one.replica)
    if not (state.settings.is_repeatable and platform) or platform in state.unrepeatable:
        return False
    return platform == state.platforms.get(other.replica) and not (_result(one).is_split or _result(other).is_split)


def _may_convict_by_bits(state: State, right: tuple[Result, Result]) -> bool:
    """Return whether a result that differs only slightly from two others is wrong: they are alike, and that is rare."""
    is_rare = state.bits_differed_at is None or state.counters.checks - state.bits_differed_at >= _RARELY
    if is_rare and _are_alike(state, *right):
        state.bits_differed_at = state.counters.checks
        return True
    return False


def _contest(state: State, item: Item, agreements: _Agreements, votes: tuple[Result, ...]) -> None:
    """Note that a pass has no verdict, and the platforms concerned if only the bits of like replicas differ."""
    state.contested[item] = tuple(voters(votes))
    pairs = list(combinations(votes, 2))
    if all(frozenset(voters(pair)) in agreements.close for pair in pairs):
        differing = (one for one, other in pairs if not _agree(state, agreements, one, other))
        state.slight[item] = frozenset(state.platforms[vote.replica] for vote in differing)
    else:
        state.slight.pop(item, None)


def _agreements(tolerance: Tolerance, votes: dict[Item, tuple[Result, ...]]) -> dict[Item, _Agreements]:
    """Compare every two results of each pass."""
    agreements = {item: _Agreements(set(), set()) for item in votes}
    for item, results in votes.items():
        for pair in combinations(results, 2):
            is_identical = tolerance.are_identical(*map(_result, pair))
            if is_identical:
                agreements[item].identical.add(frozenset(voters(pair)))
            if is_identical or tolerance.agree(*map(_result, pair)):
                agreements[item].close.add(frozenset(voters(pair)))
    return agreements


def _result(vote: Result) -> PassResult:
    assert isinstance(vote.payload, PassResult)
    return vote.payload


def _clear(state: State) -> None:
    """Mark the work of the `cleared` replicas as checked.

    All votes must be settled first. With a delay, a replica may be right in a pass that it ran long ago, and wrong in
    the one that it has just repeated.
    """
    note_witnesses(state, state.cleared)
    for name in _covered(state, state.cleared):
        del state.unchecked[name]
    state.lagging -= state.cleared
    state.cleared = frozenset()


def _covered(state: State, cleared: Collection[str]) -> list[str]:
    """Return whose work a good check of some replicas covers: theirs, and that of ended ones on their devices.

    One that has ended in this step is not covered, as a later vote may convict it. Nor is one on whose device a member
    is still unchecked, which may be the same process.
    """
    by_device = defaultdict[str, list[set[str]]](list)
    for devices in (set(state.devices_of(name)) for name in cleared):
        for device in devices:
            by_device[device].append(devices)

    open_members = (state.unchecked.keys() & state.members.keys()).difference(cleared)
    in_doubt = {device for name in open_members for device in state.devices_of(name)}

    def is_covered(name: str, devices: tuple[str, ...]) -> bool:
        if name in state.machines:
            return name in cleared
        is_within = not devices or any(own.issuperset(devices) for own in by_device[devices[0]])
        return is_within and in_doubt.isdisjoint(devices)

    return [name for name, entry in state.unchecked.items() if is_covered(name, entry.nodes)]


def _convict(state: State, item: Item, wrong: list[str], right: tuple[Result, ...], actions: list[Action]) -> None:
    """Release the replicas with wrong slopes and all others on their devices, and rewind their unchecked steps."""
    sound = {device for vote in right for device in state.devices_of(vote.replica)}
    # On a device where another replica is right, as on a run's only CPUs, only the replica is at fault.
    avoided = {device for name in wrong for device in state.devices_of(name)} - sound
    culprits = {*wrong, *(name for name in state.machines if avoided.intersection(state.devices_of(name)))}
    first = forget_work(state, wrong, culprits, avoided)
    request_rewind(state, first, "a replica with wrong slopes", actions)
    if avoided:
        actions.append(Avoid(tuple(sorted(avoided))))
        state.setbacks = 0
        state.disputes = {device: one for device, one in state.disputes.items() if avoided.isdisjoint(one.devices)}
    witnesses = " and ".join(voters(right))
    for name in wrong:
        state.count("wrong_slopes")
        release(state, name, f"its {item} differs from that of {witnesses}", actions, fault=True)
    for name in sorted(culprits & state.members.keys()):
        release(state, name, "its machine or its GPU has sent wrong slopes", actions)
    state.convictions = 0 if avoided else state.convictions + 1
    if state.convictions > _MAX_CONVICTIONS:
        text = f"replicas sent wrong slopes {state.convictions} times in a row, last at step {state.step}"
        advice = "this machine computes wrongly: resume on another"
        state.end(Finish("numerics", max(first, state.floor), text, advice), actions)
    await_rewind(state, first, actions)
