"""Which replica runs which item: assigning items, taking them back, and covering for stragglers.

How much a replica gets at once depends on what a request costs:

- A replica in Ray has a short round trip. It takes the next round of items from the queue whenever it is idle, so a
  faster replica gets more without any plan.
- If its weights are sharded or streamed, it takes several rounds, which share one transfer of the weights.
- A guest's replica has a long round trip. It gets its whole share of the step at once, as `shares.plan` decides.

At each tick, `shares.plan` also lets idle replicas repeat the running items that they would finish sooner.

With a delay, the passes of the next steps (`ahead`) come last in the same queue and the same plan. A guest's replica
then gets its next share while it is still busy, which hides its round trip.

A private step may be split into several passes, and then ends with a *joining pass*. That pass has no examples of its
own: it adds up what its owner's other passes have computed, and so must wait for them.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import replace
from itertools import chain, groupby, islice, takewhile
from operator import attrgetter
from statistics import median_low

from zoray._core.ledger.log import READ_CHUNK
from zoray._core.lookup.old_names import old_arguments
from zoray._core.protocol import shares
from zoray._core.protocol.guests import awaited, has_stand_in, trusted
from zoray._core.protocol.member import FIRST_DEADLINE, Member
from zoray._core.protocol.messages import Action, Assign, Item, Kind, Release, Rewind, Warn
from zoray._core.protocol.state import Phase, State
from zoray._core.records import PassResult, SplitSketches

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

_EARLIEST_DEADLINE = 1.0
"""Seconds before which no item is late."""

_WITNESSES = 2
"""Number of proven replicas whose digests a newcomer's is compared with."""

_ATTEMPTS = 3
"""Errors of an item on one machine after which that machine is no witness for it."""

_step_of = attrgetter("step")


def catch_up(state: State, now: float, actions: list[Action]) -> None:
    """Send the next chunk of commits to each idle replica that lacks too many bytes of them for one request.

    Call this before any other assignment.
    """
    fitting = READ_CHUNK // state.commit_size
    for name in tuple(state.idle):
        member = state.members[name]
        if member.round_trip.reads_ledger or state.step - member.held <= fitting:
            continue
        first = member.held
        stop = max(member.sent, first + max(fitting, _USUAL_LAG))  # its weights may be as far as `sent`
        if stop >= state.step:
            continue
        items = (Item(Kind.DIGEST, stop, CATCH_UP),)
        seconds = max(1, stop - first) * deadline(state, Kind.PASS, member.owner)  # a pass includes a commit
        del state.idle[name]
        state.members[name] = replace(_running(state, name, items, now), timeout=seconds, sent=stop)
        actions.append(Assign(name, items, first, state.extent))


def is_catch_up(item: Item) -> bool:
    """Return whether an item is from `catch_up`."""
    return item.kind is Kind.DIGEST and item.part == CATCH_UP


def assign_work(state: State, now: float, actions: list[Action]) -> None:
    """Give every idle replica something to do: its digest if digests are compared, else items of the step."""
    if state.comparing:
        for name in _takers(state):
            if _must_give_digest(state, name):
                give(state, name, (Item(Kind.DIGEST, state.step, AT_STOP if state.stopping else 0),), now, actions)
    if state.ahead:
        state.queue = tuple(sorted(state.queue, key=_step_of))
    # A cached batch goes to the replica that has it, and needs no plan.
    unplanned = [name for name in state.idle if state.members[name].round_trip.is_short or state.settings.keeps_batches]
    needs_plan = bool(state.queue) and len(unplanned) < len(_takers(state))
    groups = _grouped(state, state.work | state.ahead if needs_plan else ())
    for items in groups:
        _share_out(state, items, now, actions)
        _give_trials(state, items, now, actions)
    for name in unplanned:
        if state.queue and name in state.idle and (next_items := _next_items(state, name, now)):
            _take(state, name, next_items, now, actions)


def assign_late_items(state: State, now: float, actions: list[Action]) -> None:
    """Let idle replicas run the items of stragglers too. The first reply counts."""
    if state.idle:
        running = {item for member in state.members.values() for item in member.assigned}
        for items in _grouped(state, (item for item in running if item.kind is not Kind.SNAPSHOT)):
            _share_out(state, items, now, actions)


def _takers(state: State) -> list[str]:
    """Return the replicas that can be given an assignment now, the idle ones first."""
    busy = (name for name in state.members if _takes_while_busy(state, name)) if state.settings.delay else ()
    return [*state.idle, *busy]


def _takes_while_busy(state: State, name: str) -> bool:
    """Return whether a replica should get its next assignment before it is idle."""
    member = state.members[name]
    if not (state.settings.delay and member.items) or member.round_trip.is_short or member.draining:
        return False
    has_next = any(items[0].kind is not Kind.DIGEST for items in member.waiting)
    return member.is_sound and not has_next and Kind.PASS in state.durations_of(member.owner)


def _grouped(state: State, items: Iterable[Item]) -> list[list[Item]]:
    """Return the items that can run now, by kind and owner: first a snapshot, then the evaluation, then passes."""
    groups = defaultdict[tuple[Kind, str, str | None], list[Item]](list)
    for item in sorted(items, key=lambda item: (-item.kind, item.step, item.part)):
        if is_open(state, item) and not _must_wait(state, item):
            groups[item.kind, state.settings_of(item).owner(item), state.nonfinite.get(item)].append(item)
    return list(groups.values())


def _share_out(state: State, items: list[Item], now: float, actions: list[Action]) -> None:
    """Give replicas their shares of a group of items. A snapshot is written once, by any replica that may."""
    kind = items[0].kind
    takers = [name for name in _takers(state) if _may_take(state, name, items[0])]
    if not takers:
        return
    if kind is Kind.SNAPSHOT:
        if items[0] in state.queue:
            _take(state, takers[0], (items[0],), now, actions)
        return
    names = [name for name in state.members if _may_take(state, name, items[0])]
    # If all work has become slower, a replica is no straggler for taking as long as the others just have.
    latest = min((state.members[name].times.get(kind) or (0.0,))[-1] for name in takers)
    late = {name for name in names if _straggles(state, state.members[name], latest, now)}
    planned = shares.plan(state, items, names, late, now)
    for name in filter(planned.__contains__, takers):
        for _, of_step in groupby(sorted(planned[name], key=_step_of), _step_of):
            _give_share(state, name, list(of_step), now, actions)


def _straggles(state: State, member: Member, latest: float, now: float) -> bool:
    """Return whether others should run a replica's items too, if their last rounds took `latest` seconds or more."""
    is_behind = now - member.since > member.round_trip.head_start * member.rounds * latest
    return is_behind and is_late(state, member, now)


def _give_share(state: State, name: str, share: list[Item], now: float, actions: list[Action]) -> None:
    """Assign a replica its planned share of one step. A busy replica gets only queued items, and repeats none."""
    if name not in state.idle:
        share = [item for item in share if item in state.queue] if _takes_while_busy(state, name) else []
    if share:
        items = _at_once(state, state.members[name], share)
        if any(item not in state.queue for item in items):
            state.count("late")
        _take(state, name, items, now, actions)


def _give_trials(state: State, items: list[Item], now: float, actions: list[Action]) -> None:
    """Now and then, give one round to each idle replica that the plan has left out, to measure its speed."""
    kind = items[0].kind
    if kind is Kind.SNAPSHOT:
        return
    for name in tuple(state.idle):
        member = state.members[name]
        if _may_take(state, name, items[0]) and shares.is_due_for_trial(state, member, kind):
            waiting = tuple(islice(filter(set(state.queue).__contains__, items), member.width))
            holders = Counter(item for other in state.members.values() for item in other.assigned)
            _take(state, name, _front_items(state, waiting) or (min(items, key=holders.__getitem__),), now, actions)


def _at_once(state: State, member: Member, share: list[Item]) -> tuple[Item, ...]:
    """Return the items of a share that go into one request. That is one round or sweep until an item has been timed."""
    is_timed = share[0].kind in state.durations_of(member.owner)
    if member.round_trip.is_short or not is_timed or state.settings.keeps_batches:
        return _front_items(state, tuple(share[: member.width * shares.rounds_at_once(state, member, share[0])]))
    return tuple(share) if member.width == 1 else _front_items(state, tuple(share))


def _may_take(state: State, name: str, item: Item) -> bool:
    """Return whether a replica may be given an item.

    A guest gets no snapshot, no cached batch and no item of a doubted step, unless none of the lead's replicas can run
    it. A replica does not repeat its own non-finite pass, or write a snapshot after its last has failed, if others can.
    """
    if item in state.nonfinite and (others := witnesses(state, state.nonfinite[item], item)):
        return name in others
    if item.kind is Kind.SNAPSHOT and name in state.cannot_save and can_save(state):
        return False
    settings = state.settings_of(item)
    needs_trust = item.kind is Kind.SNAPSHOT or settings.keeps_batches or bool(state.doubted)
    if needs_trust and has_stand_in(state.members, name, settings.owner(item)):
        return False
    return settings.may_run(state.members[name], item)


def witnesses(state: State, author: str, item: Item) -> list[str]:
    """Return the lead's replicas that can repeat another's item: those on other machines, if there are any.

    Machines on which the item keeps failing are left out, or the step would wait for them forever.
    """
    members = state.members
    able = [name for name in trusted(members) if name != author and state.settings.may_run(members[name], item)]
    failures = Counter(state.machines.get(name) for name in state.failures.get(item, ()))
    able = [name for name in able if not members[name].is_stuck and failures[state.machines.get(name, ())] < _ATTEMPTS]
    nodes = set(state.machines.get(author, ()))
    return [name for name in able if nodes.isdisjoint(state.machines.get(name, ()))] or able


def can_save(state: State) -> bool:
    """Return whether some replica is likely to succeed in writing a snapshot."""
    members = awaited(state.members).items()
    return any(name not in state.cannot_save and not member.is_stuck for name, member in members)


def _take(state: State, name: str, items: tuple[Item, ...], now: float, actions: list[Action]) -> None:
    """Assign items that wait in the queue, or that a slower replica runs."""
    state.queue = _without(state.queue, items)
    give(state, name, items, now, actions)


def _without(queue: tuple[Item, ...], items: tuple[Item, ...]) -> tuple[Item, ...]:
    if queue[: len(items)] == items:  # nearly always, and much faster in a step of many passes
        return queue[len(items) :]
    return tuple(item for item in queue if item not in items)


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
    state.members[name] = replace(given, sent=max(member.sent, reaches))
    commits_from = max(0, reaches - 1) if member.round_trip.reads_ledger else min(member.held, reaches)
    actions.append(Assign(name, items, commits_from, state.extent_of(items[0]), step - reaches))


def _running(state: State, name: str, items: tuple[Item, ...], now: float) -> Member:
    """Return the replica's `Member` as it is when it begins these items now, with the timeout for them."""
    member = state.members[name]
    must_read = _keeps_batch(state, items[0]) and state.readers.get((items[0].kind, items[0].part)) != name
    is_unusual = must_read or _joins(state, items[0])  # the time of other passes says nothing of it
    rounds = member.rounds_of(items)
    kind = items[0].kind
    swept = {**member.swept, kind: rounds} if kind in member.swept else member.swept
    allowed_rounds = max(rounds, member.swept.get(kind, 0))
    least = max(FIRST_DEADLINE if is_unusual else 0.0, _own_timeout(state, member, kind, allowed_rounds))
    return replace(member, items=items, since=now, timeout=least, rounds=rounds, has_waited=False, swept=swept)


def _own_timeout(state: State, member: Member, kind: Kind, rounds: int) -> float:
    """Return the timeout for a number of rounds, from this replica's own recent times if it has any."""
    usual = member.round_time(kind)
    if usual is not None:
        return _LATE_FACTOR * rounds * usual
    return max(state.first_timeout, (rounds - 1) * deadline(state, kind, member.owner))


def end_items(state: State, name: str, items: Collection[Item], actions: list[Action]) -> None:
    """Take items away from a replica, and queue those without a result again. A draining replica may then leave."""
    member = state.members[name]
    left = tuple(item for item in member.items if item not in items)
    waiting = (tuple(item for item in later if item not in items) for later in member.waiting)
    member = state.members[name] = replace(member, items=left, waiting=tuple(filter(None, waiting)))
    queue_again(state, items)
    if not member.assigned:
        state.idle[name] = None
        if member.draining:
            remove(state, name)
            state.lingering |= {name}
            release_lingering(state, actions)


def release_lingering(state: State, actions: list[Action]) -> None:
    """Release the replicas that have left, once no summer needs the gradients that their processes still hold.

    If the run has no member, they are released at once: the replica that must complete the step may need their machine.
    """
    results = chain(state.results.values(), state.early.values(), *state.votes.values()) if state.members else ()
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
        busy = {item for member in state.members.values() for item in member.assigned} | set(state.queue)
        state.queue = (*(item for item in items if is_open(state, item) and item not in busy), *state.queue)


def discard_results(state: State, names: Collection[str]) -> None:
    """Discard these replicas' results for all uncommitted steps, and queue the items again."""
    discarded = [item for item, result in (state.results | state.early).items() if result.replica in names]
    for item in discarded:
        del (state.early if item in state.early else state.results)[item]
    queue_again(state, discarded)


def remove(state: State, name: str) -> bool:
    """Forget a replica and assign its items to others. Return whether there was such a replica."""
    member = state.members.pop(name, None) or state.suspects.pop(name, None)
    state.idle.pop(name, None)
    queue_again(state, member.assigned if member else ())
    return member is not None


def release(
    state: State, name: str, reason: str, actions: list[Action], *, fault: bool = False, is_proven: bool = False
) -> None:
    """Remove a replica from the run, and have its processes ended. With `fault`, warn the user."""
    remove(state, name)
    actions.append(Release(name, reason, fault, is_proven))
    if fault:
        actions.append(Warn(f"replica {name} is released: {reason}"))


def request_rewind(state: State, first: int, fault: str, actions: list[Action]) -> None:
    """Ask to remove the commits from step `first` on, if there are any. Call `await_rewind` afterward.

    Call this before any replica is released. Otherwise, a coordinator that crashes in between would forget the fault,
    and keep its commits.

    Args:
        fault: What the replica had, for the warning: "wrong weights" or "wrong slopes".
    """
    if first < state.floor:
        text = f"a replica with {fault} took part after step {first}, when nobody could check it"
        actions.append(Warn(f"{text}; the steps before {state.floor} are compacted, and cannot be computed again"))
        first = state.floor
    if first < state.step:
        state.count("rewinds")
        text = f"steps {first} to {state.step - 1} are computed again: a replica with {fault} took part in them"
        actions += [Warn(text), Rewind(first)]


def await_rewind(state: State, first: int, actions: list[Action]) -> None:
    """Release all replicas if `request_rewind` removes commits. Healthy ones may join again, from a snapshot."""
    first = max(first, state.floor)
    if first < state.step and state.phase is not Phase.FINISHED:
        state.phase = Phase.REWINDING
        for name, member in tuple(state.live.items()):
            is_at_hand = name in state.members and member.is_sound and member.round_trip.is_short
            may_return = is_at_hand and not (member.draining or member.owes(Kind.SNAPSHOT))
            remove(state, name)
            actions.append(Release(name, f"the run goes back to step {first}", may_return=may_return))


def is_open(state: State, item: Item) -> bool:
    """Return whether this item may run, and has no result."""
    if item in state.ahead:
        return item not in state.early
    return item in state.work and item not in state.results


@old_arguments(site="owner")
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
    processes = sum(member.width for member in state.live.values())
    rounds = math.ceil(len(state.settings.committer.passes) / max(1, processes))
    return rounds * median_low(state.durations.get(Kind.PASS) or (0.0,))


@old_arguments(site="owner")
def note_duration(state: State, kind: Kind, seconds: float, owner: str = "") -> None:
    """Remember how long an item of this kind took, with the commits applied before it."""
    state.durations[kind] = (*state.durations.get(kind, ()), seconds)[-_RECENT:]
    own = state.durations_of(owner)
    state.owner_durations[owner] = {**own, kind: (*own.get(kind, ()), seconds)[-_RECENT:]}


def note_reader(state: State, name: str, item: Item) -> None:
    """Remember that a replica has cached the batch of an item, unless that batch has a reader already."""
    if _keeps_batch(state, item) and _reader(state, item) is None:
        state.readers[item.kind, item.part] = name


def _reader(state: State, item: Item) -> Member | None:
    """Return the replica that has cached the batch of an item, if there is one and it may run the item."""
    name = state.readers.get((item.kind, item.part), "")
    return state.members[name] if name in state.members and _may_take(state, name, item) else None


def _keeps_batch(state: State, item: Item) -> bool:
    """Return whether replicas cache this item's batch. Steps with a joining pass sample new examples each time."""
    settings = state.settings
    if not settings.keeps_batches:
        return False
    return item.kind is Kind.EVAL or (item.kind is Kind.PASS and bool(settings.committer.passes[-1]))


def _joins(state: State, item: Item) -> bool:
    """Return whether an item is a joining pass. A run with a delay has none."""
    return item.kind is Kind.PASS and not state.settings.delay and not state.settings.committer.passes[item.part]


def _must_wait(state: State, item: Item) -> bool:
    """Return whether an item is a joining pass, and another pass of its owner has no result yet."""
    if not _joins(state, item):
        return False
    owner = state.settings.owner
    others = (other for other in state.work if other.kind is Kind.PASS and other != item)
    return any(owner(other) == owner(item) and other not in state.results for other in others)


def _next_items(state: State, name: str, now: float) -> tuple[Item, ...]:
    """Return the queued items that an idle replica runs next.

    If batches are cached, it prefers those that it has cached itself. Then come those without a reader, or whose reader
    is late.
    """
    member = state.members[name]
    queue = (item for item in state.queue if _may_take(state, name, item) and not _must_wait(state, item))
    if not state.settings.keeps_batches:
        if (first := next(queue, None)) is None:
            return ()
        count = member.width * shares.rounds_at_once(state, member, first)
        return _front_items(state, (first, *islice(queue, count - 1)))
    readers = {item: _reader(state, item) for item in queue}
    # A snapshot comes first: no step waits for it, so it would be left out if all replicas had passes to run.
    own = (item for item, reader in readers.items() if reader is member or item.kind is Kind.SNAPSHOT)
    free = (item for item, reader in readers.items() if reader is None or is_late(state, reader, now))
    item = next(own, None) or next(free, None)
    return () if item is None else (item,)


def _front_items(state: State, front: tuple[Item, ...]) -> tuple[Item, ...]:
    """Return the longest prefix of `front` that a replica's processes can run together.

    The shards gather weights from each other in every forward, so all must run equally many forwards. Hence a request
    has items of only one kind and one step, and a snapshot or a pass that `runs_alone` has a request of its own.
    """

    def runs_alone(item: Item) -> bool:
        committer = state.settings_of(item).committer
        return item.kind is Kind.SNAPSHOT or (item.kind is Kind.PASS and committer.runs_alone(item.part))

    def runs_along(item: Item) -> bool:
        return item.kind is front[0].kind and item.step == front[0].step and not runs_alone(item)

    if len(front) < 2 or runs_alone(front[0]):
        return front[:1]
    return tuple(takewhile(runs_along, front))


def _must_give_digest(state: State, name: str) -> bool:
    """Return whether a replica has to be asked for its digest. Two proven replicas suffice to prove a newcomer."""
    if name in state.digests or state.members[name].owes(Kind.DIGEST):
        return False
    if state.comparing_all or not state.members[name].proven:
        return True
    asked = (member for other, member in state.members.items() if other in state.digests or member.owes(Kind.DIGEST))
    return sum(member.proven for member in asked) < _WITNESSES
