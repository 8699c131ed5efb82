"""The books of assignments: giving items to a replica, their timeouts, and taking them back. `planner` chooses them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from itertools import chain
from statistics import median_low

from actors.protocol.guests import awaited, trusted
from actors.protocol.member import FIRST_DEADLINE, Member, Status
from actors.protocol.messages import Action, Assign, Finish, Item, Release, Rewind, Warn
from actors.protocol.state import Phase, State
from zoray.ledger.log import READ_CHUNK
from zoray.step.records import Kind, PassResult, SplitSketches

AT_STOP = 1
"""The `part` of a digest that is asked for because the run stops. Its replica gets no further work."""

CATCH_UP = 2
"""The `part` of a digest whose request serves only to deliver commits (`catch_up`). Its value is not compared."""

_USUAL_LAG = 2
"""Number of commits that may always be sent along with an assignment, however large they are."""

_RECENT = 31
"""Number of recent durations over which the median is taken, for each kind of item."""

_LATE_FACTOR = 3.0
"""Multiple of the median time of its kind after which an item is late, and its replica a straggler."""

_CAUTIOUS = 5
"""Number of a replica's last times whose second longest sets its own timeout."""

_EARLIEST_DEADLINE = 1.0
"""Seconds before which no item is late."""

_ATTEMPTS = 3
"""Errors of an item on one machine after which that machine is no witness for it."""

_MAX_SETBACKS = 3
"""Number of rewinds to before its furthest step that a run survives."""


def catch_up(state: State, name: str, now: float, actions: list[Action]) -> None:
    """Send an idle replica the next chunk of commits, if it lacks too many bytes of them for one request.

    Call this before any other assignment.
    """
    fitting = READ_CHUNK // state.commit_size
    member = state.members[name]
    if member.round_trip.reads_ledger or state.step - member.held <= fitting:
        return
    first = member.held
    stop = max(member.sent, first + max(fitting, _USUAL_LAG))  # its weights may be as far as `sent`
    if stop >= state.step:
        return
    items = (Item(Kind.DIGEST, stop, CATCH_UP),)
    seconds = max(1, stop - first) * deadline(state, Kind.PASS, member.owner)  # a pass includes a commit
    del state.idle[name]
    state.members[name] = replace(_running(state, name, items, now), timeout=seconds, sent=stop)
    actions.append(Assign(name, items, first, state.extent))


def is_catch_up(item: Item) -> bool:
    """Return whether an item is from `catch_up`."""
    return item.kind is Kind.DIGEST and item.part == CATCH_UP


def witnesses(state: State, author: str, item: Item) -> list[str]:
    """Return the replicas that can repeat another's item: those on other machines, if there are any.

    Guests repeat only a guest's item, and only if the lead has no replica for it. Those that lack the memory for it, or
    on whose machines it keeps failing, would hold the step up forever.
    """
    members = state.members
    able = [name for name, member in members.items() if state.settings.may_run(member, item)]
    able = [name for name in trusted(able) or able if name != author]
    failures = Counter(state.machines.get(name) for name in state.failures.get(item, ()))
    too_small = state.too_small.get(item, ())
    able = [name for name in able if members[name].status.gets_work and kind_of(state, name) not in too_small]
    able = [name for name in able if failures[state.machines.get(name, ())] < _ATTEMPTS]
    nodes = set(state.machines.get(author, ()))
    return [name for name in able if nodes.isdisjoint(state.machines.get(name, ()))] or able


def kind_of(state: State, name: str) -> str:
    """Return what a replica shares with those that have as much memory: its platform, if it has one."""
    return state.platforms.get(name) or name


def larger(state: State, item: Item) -> list[str]:
    """Return the replicas that may have the memory for an item, for which replicas of other kinds have lacked it."""
    tried = state.too_small.get(item, ())
    members = ((name, state.members[name]) for name in trusted(state.members)) if tried else ()
    able = (name for name, member in members if member.status.gets_work and state.settings.may_run(member, item))
    return [name for name in able if kind_of(state, name) not in tried]


def can_save(state: State) -> bool:
    """Return whether some replica is likely to succeed in writing a snapshot."""
    members = awaited(state.present).items()
    return any(name not in state.cannot_save and member.status.gets_work for name, member in members)


def give(state: State, name: str, items: tuple[Item, ...], now: float, actions: list[Action]) -> None:
    """Assign items to a replica, with the commits that it lacks for them. If it is busy, it runs them afterward."""
    member = state.members[name]
    state.idle.pop(name, None)
    step = items[0].step
    reaches = min(step, max(items[0].needed_step(state.settings.delay), member.held, state.floor))
    given = replace(member, waiting=(*member.waiting, items)) if member.items else _running(state, name, items, now)
    if state.settings.delay and given.kind is Kind.DIGEST and member.held < reaches:
        # It needs the newest commit, which may still be on its way. The time of a pass includes that of a commit.
        given = replace(given, timeout=max(given.timeout, deadline(state, Kind.PASS, member.owner)))
    state.members[name] = replace(given, sent=reaches) if reaches > member.sent else given
    known = max(member.held, member.sent) if member.items else member.held  # its running request has brought those
    commits_from = max(0, reaches - 1) if member.round_trip.reads_ledger else min(known, reaches)
    actions.append(Assign(name, items, commits_from, state.extent_of(items[0]), step - reaches))


def _running(state: State, name: str, items: tuple[Item, ...], now: float) -> Member:
    """Return the replica's `Member` as it is when it begins these items now, with the timeout for them."""
    member = state.members[name]
    must_read = _keeps_batch(state, items[0]) and state.readers.get((items[0].kind, items[0].part)) != name
    is_unusual = must_read or is_joining_pass(state, items[0])  # the time of other passes says nothing of it
    rounds = member.rounds_of(items)
    kind = items[0].kind
    swept = {**member.swept, kind: rounds} if kind in member.swept else member.swept
    allowed_rounds = max(rounds, member.swept.get(kind, 0))
    least = max(FIRST_DEADLINE if is_unusual else 0.0, _own_timeout(state, member, kind, allowed_rounds))
    return replace(member, items=items, since=now, timeout=least, rounds=rounds, has_waited=False, swept=swept)


def _own_timeout(state: State, member: Member, kind: Kind, rounds: int) -> float:
    """Return the timeout for a number of rounds, from this replica's own recent times if it has any."""
    if times := member.times.get(kind):
        return _LATE_FACTOR * rounds * sorted(times[-_CAUTIOUS:])[-2:][0]
    return max(state.first_timeout, (rounds - 1) * deadline(state, kind, member.owner))


def end_items(state: State, name: str, items: Collection[Item], actions: list[Action]) -> None:
    """Take items away from a replica, and queue those without a result again. A draining replica may then leave."""
    member = state.members[name]
    left = tuple(item for item in member.items if item not in items)
    waiting = (tuple(item for item in later if item not in items) for later in member.waiting)
    member = state.members[name] = replace(member, items=left, waiting=tuple(filter(None, waiting)))
    queue_again(state, items)
    if not member.assigned:
        if member.draining:
            remove(state, name)
            state.lingering |= {name}
            release_lingering(state, actions)
        elif member.status.is_present:
            state.idle[name] = None


def release_lingering(state: State, actions: list[Action]) -> None:
    """Release the replicas that have left, once no reducer needs the gradients that their processes still hold.

    If the run has no member, they are released at once: the replica that must complete the step may need their machine.
    """
    results = chain(state.results.values(), state.early.values(), *state.votes.values()) if state.present else ()
    holders = {
        result.replica
        for result in results
        if isinstance(result.payload, PassResult) and isinstance(result.payload.sketches, SplitSketches)
    }
    actions.extend(Release(name, "it was asked to leave") for name in sorted(state.lingering - holders))
    state.lingering &= holders


def end_item(state: State, name: str, item: Item, now: float, actions: list[Action]) -> None:
    """Note that a replica has replied to an item. If that ends an assignment, it begins the next one."""
    end_items(state, name, (item,), actions)
    member = state.members.get(name)
    if member is not None and member.waiting and not member.items:
        following = _running(state, name, member.waiting[0], now)
        state.members[name] = replace(following, waiting=member.waiting[1:], has_waited=True)


def queue_again(state: State, items: Collection[Item]) -> None:
    """Put items without a result in front of the queue, unless another replica runs them."""
    if any(is_open(state, item) for item in items):
        busy = {item for member in state.present.values() for item in member.assigned} | set(state.queue)
        state.queue = (*(item for item in items if is_open(state, item) and item not in busy), *state.queue)


def discard_results(state: State, names: Collection[str]) -> None:
    """Discard these replicas' results for all uncommitted steps, and queue the items again."""
    discarded = [item for item, result in (state.results | state.early).items() if result.replica in names]
    for item in discarded:
        del (state.early if item in state.early else state.results)[item]
    queue_again(state, discarded)


def remove(state: State, name: str) -> bool:
    """Forget a replica and assign its items to others. Return whether there was such a replica."""
    member = state.members.pop(name, None)
    state.idle.pop(name, None)
    queue_again(state, member.assigned if member else ())
    return member is not None


def release(
    state: State, name: str, reason: str, actions: list[Action], *, fault: bool = False, is_proven: bool = False
) -> None:
    """Remove a replica from the run, and have its processes ended. With `fault`, warn the user."""
    remove(state, name)
    if is_proven:
        state.distrusted |= set(state.machines.get(name, ()))
    actions.append(Release(name, reason, fault, is_proven))
    if fault:
        actions.append(Warn(f"replica {name} is released: {reason}"))


def request_rewind(state: State, first: int, who: str, actions: list[Action], ends: bool = False) -> None:
    """Ask to remove the commits from step `first` on, if there are any. Call `await_rewind` afterward.

    Call this before any replica is released. Otherwise, a coordinator that crashes in between would forget the fault,
    and keep its commits.

    Args:
        who: The culprits, for the warning, as in "a replica with wrong weights".
        ends: Whether the run ends with this.
    """
    if first < state.floor:
        text = f"{who} took part after step {first}, when nobody could check it"
        actions.append(Warn(f"{text}; the steps before {state.floor} are compacted, and cannot be computed again"))
        first = state.floor
    if first < state.step:
        state.count("rewinds")
        state.count("steps_redone", state.step - first)
        if first >= state.furthest:
            state.furthest = state.step
            state.setbacks = 0
        state.setbacks += 1
        fate = "are removed, and a resume computes them again" if ends or state.stopping else "are computed again"
        text = f"steps {first} to {state.step - 1} {fate}: {who} took part in them"
        actions += [Warn(text), Rewind(first)]


def await_rewind(state: State, first: int, actions: list[Action]) -> None:
    """Release all replicas if `request_rewind` removes commits. Healthy ones may join again, from a snapshot.

    A run that keeps going back ends instead.
    """
    first = max(first, state.floor)
    if first >= state.step or state.phase is Phase.FINISHED:
        return
    if state.setbacks > _MAX_SETBACKS:
        text = f"the run makes no progress: wrong results have sent it back {state.setbacks} times"
        text += f", each time to before step {state.furthest}"
        advice = "a machine computes wrongly, and the log names its replicas: resume on another"
        state.end(Finish("numerics", first, text, advice), actions)
    else:
        state.phase = Phase.REWINDING
        for name, member in tuple(state.members.items()):
            is_at_hand = member.status is Status.WORKING and member.round_trip.is_short
            may_return = is_at_hand and not member.owes(Kind.SNAPSHOT)
            remove(state, name)
            actions.append(Release(name, f"the run goes back to step {first}", may_return=may_return))


def is_open(state: State, item: Item) -> bool:
    """Return whether this item may run, and has no result."""
    if item in state.ahead:
        return item not in state.early
    return item in state.work and item not in state.results


def deadline(state: State, kind: Kind, owner: str = "") -> float:
    """Return the seconds after which an item of this kind is late."""
    times = state.durations_of(owner).get(kind)
    usual = max(_LATE_FACTOR * median_low(times), _EARLIEST_DEADLINE) if times else FIRST_DEADLINE
    return max(usual, state.settings.snapshot_timeout) if kind is Kind.SNAPSHOT else usual


def timeout(state: State, member: Member) -> float:
    """Return the seconds after which the items of a busy replica are late."""
    assert member.kind is not None
    return max(deadline(state, member.kind, member.owner), member.timeout)


def is_late(state: State, member: Member, now: float) -> bool:
    """Return whether a replica should have replied by now."""
    waited = now - member.since
    # Each tick calls this for every replica. `member.timeout` comes first, because `timeout` computes a median.
    return bool(member.items) and (member.is_stuck or (waited > member.timeout and waited > timeout(state, member)))


def usual_step(state: State) -> float:
    """Return the seconds that a step's passes usually take, or 0 if none has been timed. Waits do not count."""
    members = state.members.values()
    passes = math.ceil(len(state.settings.committer.passes) / max(1, sum(member.width for member in members)))
    rounds = passes + max((member.rounds_for(Kind.PASS, 0) for member in members), default=0)
    return rounds * median_low(state.durations.get(Kind.PASS) or (0.0,))


def note_duration(state: State, kind: Kind, seconds: float, owner: str = "") -> None:
    """Remember how long an item of this kind took, with the commits applied before it."""
    state.durations[kind] = (*state.durations.get(kind, ()), seconds)[-_RECENT:]
    own = state.durations_of(owner)
    state.owner_durations[owner] = {**own, kind: (*own.get(kind, ()), seconds)[-_RECENT:]}


def note_reader(state: State, name: str, item: Item) -> None:
    """Remember that a replica has cached the batch of an item, unless that batch has a reader already."""
    batch = (item.kind, item.part)
    if _keeps_batch(state, item) and not state.status(state.readers.get(batch, "")).gets_work:
        state.readers[batch] = name


def _keeps_batch(state: State, item: Item) -> bool:
    """Return whether replicas cache this item's batch. Steps with a joining pass sample new examples each time."""
    settings = state.settings
    if not settings.keeps_batches:
        return False
    return item.kind is Kind.EVAL or (item.kind is Kind.PASS and bool(settings.committer.passes[-1]))


def is_joining_pass(state: State, item: Item) -> bool:
    """Return whether an item is a joining pass. A run with a delay has none."""
    passes = state.settings.committer.passes  # an item that has waited may be of an earlier step, with more of them
    return item.kind is Kind.PASS and not state.settings.delay and item.part < len(passes) and not passes[item.part]
