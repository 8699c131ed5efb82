"""Checks of gradients. They find a replica that has the right weights but sends wrong slopes: a faulty GPU, or a liar.

At random steps, when all results are in, idle replicas repeat passes that ran on other machines. A pass's *author* is
the replica that ran it first, and each of its results is a *vote*. The passes are chosen from a secret seed, after
their results were sent. Without a delay, a replica cannot tell a repeated pass from any other.

Votes from one platform must have the same bits, and others must agree within a `tolerance`.

If two votes differ, more replicas repeat the pass until two machines agree. A replica that differs from those two is
*convicted*: it is released, its devices are avoided, and the steps that it contributed to since its last good check
are computed again. Each replica that then joins on its machine is on *probation*: it is checked in its first step, and
again after 4, 16, ... steps, until the usual checks are as frequent.

A check costs the time of one pass however many replicas take part, so all of them are checked at once. While one
replica repeats the pass of a silent replica, the others are idle anyway, so the next check is made then. Later checks
are spaced out to make up for it, so that the run has no more checks than `check_share` asks for.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import chain, combinations
from typing import NamedTuple

from zoray._core.protocol.assign import await_rewind, discard_results, give, is_late, release, request_rewind
from zoray._core.protocol.member import Status
from zoray._core.protocol.messages import Action, Avoid, Finish, Item, Kind, Reply, Warn, replica_guest, replica_owner
from zoray._core.protocol.speeds import round_times
from zoray._core.protocol.state import Phase, Result, State, Unchecked
from zoray._core.protocol.suspects import expected_back
from zoray._core.protocol.tolerance import Tolerance
from zoray._core.records import PassResult

_MAX_CONVICTIONS = 3
"""Number of convictions in a row that a run survives on a machine that it cannot avoid, such as its only one."""

_FIRST_GAP = 10
"""Most rounds of passes before a job's first check. A GPU that is bad from the start then spoils few steps."""

_PROBATION_FACTOR = 4
"""Factor by which the steps between the checks of a replica on probation grow."""

_SLOWDOWN = 2.0
"""Multiple of a replica's last pass time after which a pass that it repeats is late."""

_JUST_BEGUN = 0.1
"""Share of its usual time up to which a running pass counts as just begun. A check then adds little to the step."""

_MAX_ASKED = 5
"""Maximum number of replicas that run one pass in a check."""

_MOST_SPARE_CHECKS = 10
"""Maximum of `State.spare_checks`. Early checks beyond it do not postpone later ones."""

_KEPT_DEPARTED = 1024
"""Number of ended replicas whose unchecked work is remembered, in case their machine turns out to be faulty."""

_RARELY = 20
"""Fewest checks between two convictions by bits alone. If bits differ more often, honest machines are the cause."""


class _Agreements(NamedTuple):
    """The pairs of replicas whose results of a pass are within the tolerance, and those whose bits are the same."""

    close: set[frozenset[str]]
    identical: set[frozenset[str]]


def check_passes(state: State, now: float, actions: list[Action]) -> bool:
    """Start or continue the check of a step that has all its results. Return whether the step can be committed."""
    is_last = bool(state.settings.check_share) and state.may_be_last
    if is_last and (state.expected or expected_back(state, now)):  # no later check would cover them
        return False
    if not state.checked:
        state.checked = True
        if _is_due(state):
            _begin_check(state)
    if state.due:
        _pair_up(state, now, actions)
    _replace_lost_checkers(state, now, actions)
    repeating = (name for name, item in state.repeating.items() if item in state.members[name].assigned)
    if state.due or any(_is_awaited(state, name, now) for name in repeating):
        return False
    state.repeating = {}
    if state.votes:
        compare = partial(_agreements, state.settings.tolerance, dict(state.votes))
        by_item = state.compute(chain(*state.votes.values()), compare, now, actions) or {}
        independent = _independence(state)
        for item, agreements in by_item.items():
            if state.phase is Phase.PROBING and item in state.votes:
                _settle(state, item, agreements, independent, now, actions)
    if state.cleared and not state.votes:
        _clear(state)
    if is_last and state.phase is Phase.PROBING and not state.votes:
        _check_remaining(state, now, actions)
        if not state.votes:
            _check_neighbors(state, now, actions)
    return state.phase is Phase.PROBING and not state.votes and state.missing == 0


def check_while_idle(state: State, now: float, actions: list[Action]) -> None:
    """Begin a check if most replicas are idle, and the step's last passes have just begun. `check_passes` ends it."""
    if state.checked or state.queue or not state.settings.check_share or state.settings.delay:
        return
    busy = [member for member in state.present.values() if member.items]
    have_begun = all(
        member.kind is Kind.PASS and now - member.since <= _JUST_BEGUN * member.pass_seconds for member in busy
    )
    if have_begun and 0 < len(busy) <= len(state.idle) and _authors(state) and not state.may_be_last:
        state.checked = True
        _begin_check(state)
        _pair_up(state, now, actions)


def _begin_check(state: State) -> None:
    state.due = frozenset(_authors(state) | state.unchecked.keys())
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
    members = ((name, state.members.get(name)) for name in _authors(state)) if state.distrusted else ()
    return [
        name
        for name, member in members
        if member is not None
        and member.probation is not None
        and state.step - state.unchecked.get(name, (state.step,))[0] >= _PROBATION_FACTOR**member.probation - 1
    ]


def _check_remaining(state: State, now: float, actions: list[Action]) -> None:
    """Have any replica repeat a pass of each author that has found no partner, as when the others have had no pass."""
    tried = {state.results[item].replica for item in state.asked if item in state.results}
    passes = {result.replica: item for item, result in state.results.items() if item.kind is Kind.PASS}
    for name in sorted(state.owing.intersection(passes) - tried):
        item = passes[name]
        state.votes[item] = (state.results[item],)
        state.asked[item] = ()
        if not _ask_another(state, item, now, actions):
            del state.votes[item]


def _check_neighbors(state: State, now: float, actions: list[Action]) -> None:
    """Let replicas that share a machine with all authors repeat one of their passes, beside a witness from another."""
    asked = set(chain(*state.asked.values()))
    unpaired = {name for name in state.owing - asked - _authors(state) if _is_awaited(state, name, now)}
    passes = {replica_owner(result.replica): item for item, result in state.results.items() if item.kind is Kind.PASS}
    for owner, item in passes.items():
        if names := [name for name in sorted(_ready_to_repeat(state, unpaired)) if replica_owner(name) == owner]:
            state.votes[item] = (state.results[item],)
            state.asked[item] = tuple(name for name in state.asked.get(item, ()) if name in state.owing)
            _ask_another(state, item, now, actions)
            for name in names:
                if name not in state.repeating:
                    _ask(state, name, item, now, actions)


def _is_awaited(state: State, name: str, now: float) -> bool:
    """Return whether a check waits for a replica. Only the last one waits for a straggler, until that is ended."""
    return state.status(name).owes_check and (not is_late(state, state.members[name], now) or state.may_be_last)


def _replace_lost_checkers(state: State, now: float, actions: list[Action]) -> None:
    """Ask another replica at once if one falls silent or ends while it repeats a pass."""
    for name in sorted(state.repeating.keys() - state.present.keys()):
        item = state.repeating.pop(name)
        if len(state.votes.get(item, ())) == 1 and item not in state.repeating.values():
            _ask_another(state, item, now, actions)


def take_vote(state: State, event: Reply) -> bool:
    """Record a reply as a vote if it is for a repeated pass. Return whether it was."""
    if state.repeating.get(event.replica) != event.item or event.item not in state.votes:
        return False
    del state.repeating[event.replica]
    state.votes[event.item] = (*state.votes[event.item], Result(event.replica, event.payload))
    return True


def note_unchecked(state: State) -> None:
    """Record a committed step as unchecked work of its authors, and count its rounds toward the next check."""
    repeated = (state.results[item] for item in state.asked if item in state.results)
    was_blind = not all(math.isfinite(_result(result).loss) for result in repeated)
    state.missed_check = state.owing if state.owing and (was_blind or _lacked_replicas(state)) else frozenset()
    if state.settings.check_share:
        for name in _authors(state):
            state.unchecked.setdefault(name, Unchecked(state.step, state.devices_of(name)))
    departed = [name for name in state.unchecked if name not in state.members]
    for name in departed[:-_KEPT_DEPARTED]:
        del state.unchecked[name]
    known = state.members.keys() | {result.replica for result in state.early.values()}
    state.machines = {name: nodes for name, nodes in state.machines.items() if name in known}
    state.devices = {name: devices for name, devices in state.devices.items() if name in known}
    state.platforms = {name: platform for name, platform in state.platforms.items() if name in known}
    state.rounds_unchecked += _rounds(state)


def _rounds(state: State) -> int:
    """Return how many checks would take as long as the step's passes. A check waits for its slowest replica."""
    seconds = {name: time or 1.0 for name, time in round_times(state, Kind.PASS).items()}
    present = state.present
    due = state.unchecked.keys() & present.keys()
    slowest = max((present[name].rounds_for(Kind.PASS, 1) * seconds[name] for name in due), default=0.0)
    in_a_check = sum(member.width * (slowest / seconds[name]) for name, member in present.items())
    return math.ceil(len(state.settings.committer.passes) / max(1.0, in_a_check))


def _lacked_replicas(state: State) -> bool:
    """Return whether this step's check had to do without a replica that is away, has ended or has failed."""
    asked = set(chain(*state.asked.values()))
    has_absent = not all(member.status.owes_check for member in state.members.values())
    return has_absent or bool(asked & state.owing or (asked | state.owing) - state.members.keys())


def _authors(state: State) -> set[str]:
    """Return the replicas whose passes count in this step."""
    return {result.replica for item, result in state.results.items() if item.kind is Kind.PASS}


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
    return share == 1 or state.rounds_unchecked + 1 >= gap or state.may_be_last or bool(_due_on_probation(state))


def _pair_up(state: State, now: float, actions: list[Action]) -> None:
    """Ask the replicas that are due for a check to repeat passes of other machines.

    If the two results agree, that clears both the author and the repeater. So each replica needs only one partner.

    A straggler may have no result in this step, and still be busy. The check waits for it until it is late. Except
    in the last step, two kinds of replicas are left to the next check instead: one that is writing a snapshot, and such
    a straggler with a long round trip. Replicas with a short round trip are asked first.
    """
    due = {name for name in state.due if _is_awaited(state, name, now)}
    if not state.may_be_last:
        due = {name for name in due if not state.members[name].owes(Kind.SNAPSHOT)}
        at_hand = state.idle.keys() | _authors(state)
        due = {name for name in due if name in at_hand or state.members[name].round_trip.is_short}
    ready = sorted(_ready_to_repeat(state, due))
    if ready:
        rng = random.Random(f"{state.secret}/{state.step}/{len(state.asked)}")
        passes = sorted(item for item in state.results if item.kind is Kind.PASS)
        rng.shuffle(passes)
        passes.sort(key=lambda item: state.results[item].replica in state.idle)  # so a busy author need not be asked
        rng.shuffle(ready)
        ready.sort(key=lambda name: not state.members[name].round_trip.is_short)
        independent = _independence(state)
        author = {item: state.results[item].replica for item in passes}
        aware = {name for name in author.values() if name in state.members and _knows_checks(state, name)}
        lacking = aware - {votes[0].replica for votes in state.votes.values()}
        # Prefer a pass whose author is due too: that one repetition then checks both replicas.
        wishes: list[Callable[[Item], bool]] = [
            lambda item: author[item] in lacking,
            lambda item: author[item] in due and item not in state.votes,
            lambda item: author[item] in due,
            lambda item: item not in state.votes,
            lambda item: True,
        ]
        offers = defaultdict[str, list[deque[Item]]](lambda: [deque() for _ in wishes])
        for offered in passes:
            for offer in offers[replica_owner(author[offered])]:
                offer.append(offered)
        for name in (name for name in ready if name in due):
            due.remove(name)
            fitting = chain.from_iterable(map(_still_wished, offers[replica_owner(name)], wishes))
            item = next((item for item in fitting if independent(name, author[item])), None)
            if item is None or (name in aware and name not in lacking and author[item] not in lacking):
                continue
            if author[item] not in aware:
                due.discard(author[item])
            lacking.discard(author[item])
            state.votes.setdefault(item, (state.results[item],))
            _ask(state, name, item, now, actions)
    state.due = frozenset(due)


def _still_wished(items: deque[Item], wish: Callable[[Item], bool]) -> Iterable[Item]:
    """Return the items that meet a wish. One that has ceased to meet it never will again, so it is dropped."""
    while items and not wish(items[0]):
        items.popleft()
    return filter(wish, items)


def _knows_checks(state: State, name: str) -> bool:
    """Return whether a replica can recognize a check, and so might be honest only then.

    With a delay, a guest has gone on to later steps when it is asked to repeat a pass. So one of its own passes is
    repeated if possible, and only that result can then clear it.
    """
    return bool(state.settings.delay and replica_guest(name))


def _ready_to_repeat(state: State, due: set[str]) -> set[str]:
    """Return which of the replicas that are due can be asked to repeat a pass now. Without a delay, the idle ones.

    With a delay, those with a long round trip are asked last and all together, even if busy, which saves a round trip.
    """
    idle = due & state.idle.keys()
    if not state.settings.delay:
        return idle
    near = {name for name in due if state.members[name].round_trip.is_short}
    if near - idle:
        return near & idle
    return {name for name in due if state.status(name) is not Status.LEAVING}


def _ask(state: State, name: str, item: Item, now: float, actions: list[Action]) -> None:
    state.repeating[name] = item
    state.asked[item] = (*state.asked.get(item, ()), name)
    give(state, name, (item,), now, actions)
    # No other replica can take this repetition over, so its timeout follows this replica's own speed.
    member = state.members[name]
    state.members[name] = replace(member, timeout=max(member.timeout, _SLOWDOWN * member.pass_seconds))


def _settle(
    state: State,
    item: Item,
    agreements: _Agreements,
    independent: Callable[[str, str], bool],
    now: float,
    actions: list[Action],
) -> None:
    """Judge the votes on a pass: clear the voters, convict those that are wrong, or ask one more replica."""

    def agree(one: Result, other: Result) -> bool:
        agreeing = agreements.identical if _are_alike(state, one, other) else agreements.close
        return one is other or frozenset(_voters((one, other))) in agreeing

    votes = state.votes[item]
    tolerance = state.settings.tolerance
    pairs = ((one, other) for one, other in combinations(votes, 2) if independent(one.replica, other.replica))
    right = max((pair for pair in pairs if agree(*pair)), key=lambda pair: _are_alike(state, *pair), default=None)
    if right is None and _ask_another(state, item, now, actions):
        return
    close = (pair for pair in combinations(votes, 2) if frozenset(_voters(pair)) in agreements.close)
    differing = next((pair for pair in close if not agree(*pair)), None)
    if differing and not _may_convict_by_bits(state, differing, right, actions):
        _settle(state, item, agreements, independent, now, actions)
        return
    del state.votes[item]
    # Replicas that were paired on the only machine do not vouch for each other once another machine has joined.
    if right is None and all(agree(votes[0], vote) for vote in votes[1:]):
        return
    state.count("checks")
    if not any(math.isfinite(_result(vote).loss) for vote in votes):  # a faulty machine gives the same NaN
        return
    state.owing -= set(_voters(votes))
    if right is None:
        state.count("undecided")
        names = ", ".join(_voters(votes))
        text = f"replicas {names} disagree on the {item}, and no two agree; the run goes on with the first result"
        advice = "Add a third machine to tell which is wrong, or set check_share to 0 if results are not repeatable"
        actions.append(Warn(f"{text}. {advice}"))
        return
    wrong = [vote.replica for vote in votes if not any(agree(vote, other) for other in right)]
    if wrong:
        _convict(state, item, wrong, right, actions)
    elif _are_alike(state, *right) or tolerance.is_telling(_result(right[0])):
        state.convictions = 0
        repeated = (state.results[other].replica for other in state.asked if other in state.results)
        aware = {vote.replica for vote in right if vote is not votes[0] and _knows_checks(state, vote.replica)}
        state.cleared |= set(_voters(right)) - (aware.intersection(repeated) if aware else set())


def _are_alike(state: State, one: Result, other: Result) -> bool:
    """Return whether two honest results would have the same bits."""
    platform = state.platforms.get(one.replica)
    if not (state.settings.is_repeatable and platform) or platform in state.unrepeatable:
        return False
    return platform == state.platforms.get(other.replica) and not (_result(one).is_split or _result(other).is_split)


def _may_convict_by_bits(
    state: State, differing: tuple[Result, Result], right: tuple[Result, Result] | None, actions: list[Action]
) -> bool:
    """Return whether two results that differ only slightly show a fault. If not, their platform gets the tolerance.

    They do if a third machine has the bits of one, and that is rare.
    """
    is_rare = state.bits_differed_at is None or state.counters.checks - state.bits_differed_at >= _RARELY
    if right is not None and is_rare and _are_alike(state, *right):
        state.bits_differed_at = state.counters.checks
        return True
    state.unrepeatable |= {state.platforms[differing[0].replica]}
    text = f"replicas {' and '.join(_voters(differing))} have like machines, and differ slightly at step {state.step}"
    actions.append(Warn(f"{text}. Unless one is faulty, their kernels are not deterministic: checks now allow that"))
    return False


def _ask_another(state: State, item: Item, now: float, actions: list[Action]) -> bool:
    """Ask for a further result, first on a machine that has not voted. Return whether one can be expected."""
    voters = _voters(state.votes[item])
    asked = {*voters, *state.asked[item]}
    able = (name for name, member in state.members.items() if member.status is not Status.LEAVING)
    able = (name for name in able if _is_awaited(state, name, now))
    independent = _independence(state)
    independence = {name: sum(independent(name, voter) for voter in voters) for name in able if name not in asked}
    best = max(independence.values(), default=0)
    if best == 0 or len(asked) >= _MAX_ASKED:
        return False
    if idle := [name for name, count in independence.items() if count == best and name in state.idle]:
        platform = state.platforms.get(voters[0])
        _ask(state, max(idle, key=lambda name: state.platforms.get(name) == platform), item, now, actions)
    return True


def _voters(votes: tuple[Result, ...]) -> list[str]:
    return [vote.replica for vote in votes]


def _agreements(tolerance: Tolerance, votes: dict[Item, tuple[Result, ...]]) -> dict[Item, _Agreements]:
    """Compare every two results of each pass."""
    agreements = {item: _Agreements(set(), set()) for item in votes}
    for item, results in votes.items():
        for pair in combinations(results, 2):
            is_identical = tolerance.are_identical(*map(_result, pair))
            if is_identical:
                agreements[item].identical.add(frozenset(_voters(pair)))
            if is_identical or tolerance.agree(*map(_result, pair)):
                agreements[item].close.add(frozenset(_voters(pair)))
    return agreements


def _result(vote: Result) -> PassResult:
    assert isinstance(vote.payload, PassResult)
    return vote.payload


def _independence(state: State) -> Callable[[str, str], bool]:
    """Return a function that tells whether two replicas can check each other: same owner, and no shared machine.

    If one machine has a process of each of an owner's replicas, they need only other GPUs. If they all share a device
    too, any two of them can.
    """
    machines: dict[str, set[str]] = {}
    devices: dict[str, set[str]] = {}
    for name, member in state.members.items():
        for shared, own in ((machines, state.machines[name]), (devices, state.devices_of(name))):
            shared.setdefault(member.owner, set(own)).intersection_update(own)

    def independent(one: str, other: str) -> bool:
        if one == other or replica_owner(one) != replica_owner(other):
            return False
        if machines.get(replica_owner(one)):
            return bool(devices[replica_owner(one)]) or set(state.devices_of(one)).isdisjoint(state.devices_of(other))
        return set(state.machines.get(one, ())).isdisjoint(state.machines.get(other, ()))

    return independent


def _clear(state: State) -> None:
    """Mark the work of the `cleared` replicas as checked, and likewise that of ended ones which ran on their devices.

    All votes must be settled first. With a delay, a replica may be right in a pass that it ran long ago, and wrong in
    the one that it has just repeated. One that has ended in this step is not marked, as a later vote may convict it.
    Nor is one on whose device a member is still unchecked, which may be the same process.
    """
    by_device = defaultdict[str, list[set[str]]](list)
    for devices in (set(state.devices_of(name)) for name in state.cleared):
        for device in devices:
            by_device[device].append(devices)

    open_members = state.unchecked.keys() & state.members.keys() - state.cleared
    in_doubt = {device for name in open_members for device in state.devices_of(name)}

    def is_cleared(name: str, devices: tuple[str, ...]) -> bool:
        if name in state.machines:
            return name in state.cleared
        is_covered = not devices or any(own.issuperset(devices) for own in by_device[devices[0]])
        return is_covered and in_doubt.isdisjoint(devices)

    state.unchecked = {name: entry for name, entry in state.unchecked.items() if not is_cleared(name, entry.nodes)}
    state.cleared = frozenset()


def _convict(state: State, item: Item, wrong: list[str], right: tuple[Result, ...], actions: list[Action]) -> None:
    """Release the replicas with wrong slopes and all others on their devices, and rewind their unchecked steps."""
    trusted = {device for vote in right for device in state.devices_of(vote.replica)}
    # On a device where another replica is right, as on a run's only CPUs, only the replica is at fault.
    devices = {device for name in wrong for device in state.devices_of(name)}
    avoided = devices - trusted
    culprits = {*wrong, *(name for name in state.machines if avoided.intersection(state.devices_of(name)))}
    state.distrusted |= {node for name in wrong for node in state.machines.get(name, ())}
    # One that has ended there may be the same process: a guest's replicas get new names at a takeover.
    ended = (name for name in state.unchecked if name not in state.members)
    culprits |= {name for name in ended if devices.intersection(state.unchecked[name].nodes)}
    first = min((state.unchecked.pop(name).since for name in culprits & state.unchecked.keys()), default=state.step)
    request_rewind(state, first, "wrong slopes", actions)
    if avoided:
        actions.append(Avoid(tuple(sorted(avoided))))
        state.setbacks = 0
    witnesses = " and ".join(_voters(right))
    for name in wrong:
        state.count("wrong_slopes")
        release(state, name, f"its {item} differs from that of {witnesses}", actions, fault=True)
    for name in sorted(culprits & state.members.keys()):
        release(state, name, "its machine or its GPU has sent wrong slopes", actions)
    discard_results(state, culprits)
    state.owing -= culprits
    state.cleared -= culprits
    state.votes = {other: votes for other, votes in state.votes.items() if culprits.isdisjoint(_voters(votes))}
    state.convictions = 0 if avoided else state.convictions + 1
    if state.convictions > _MAX_CONVICTIONS:
        text = f"replicas sent wrong slopes {state.convictions} times in a row, last at step {state.step}"
        advice = "this machine computes wrongly: resume on another"
        state.end(Finish("numerics", max(first, state.floor), text, advice), actions)
    await_rewind(state, first, actions)
