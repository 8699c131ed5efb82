"""Which replica runs which item: the one that is expected to finish it first, by its own times (`speeds`).

The plan has each replica's share of the queued items. So an idle replica leaves a pass to a busy one that would finish
it sooner. The plan is made anew at each review (`state_machine`), and an item stays in the queue until it is sent.

What a request costs decides only how much of its share a replica is sent at once:

    replica     a request has        the next one is sent
    in Ray      a round or a sweep   shortly before the reply is expected
    of a guest  its share of a step  at once, if a delay lets the next step begin

At each tick, the plan also lets idle replicas repeat the running items that they would finish sooner. The first reply
counts. With a delay, the passes of the next steps (`ahead`) come last in the same plan.

A private step may be split into several passes, and then ends with a *joining pass*. That pass has no examples of its
own: it adds up what its owner's other passes have computed, and so must wait for them.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from functools import cache, partial
from itertools import cycle, takewhile

from actors.protocol import assign, speeds, throughput
from actors.protocol.guests import has_stand_in
from actors.protocol.member import MOST_SWEPT_ROUNDS, Member, Status
from actors.protocol.messages import Action, Item
from actors.protocol.state import Phase, State
from zoray.step.records import Kind

_WITNESSES = 2
"""Number of proven replicas whose digests a newcomer's is compared with."""

_LEAD = 0.5
"""Seconds before its expected reply at which a replica in Ray is sent its next request."""

_STEADY = 0.1
"""`speeds.noise` up to which a replica's last request is sent early too. Above it, another may well be idle first."""

_TRIAL_INTERVAL = 8
"""Steps after which a replica that is too slow for any share gets a *trial*: it repeats a pass, to be timed again."""

_FASTER = 0.8
"""A replica gets its next trial at once if its last time was below this fraction of its usual time."""


def assign_work(state: State, now: float, actions: list[Action]) -> None:
    """Ask for the digests that are due, plan the queued items, and send each replica what it should have now."""
    _assign(state, state.queue, now, actions)


def assign_late_items(state: State, now: float, actions: list[Action]) -> None:
    """Do what `assign_work` does, and let idle replicas run the items of stragglers too."""
    if now < state.plan_holds_until:
        return
    members = state.present.values() if state.idle else ()
    running = {item for member in members for item in member.assigned if item.kind is not Kind.SNAPSHOT}
    sent = len(actions)
    plan = _assign(state, running.union(state.queue), now, actions)
    if plan is not None and len(actions) == sent:
        state.plan_holds_until = now + plan.first_reply - _LEAD


def follow_plan(state: State, name: str, now: float, actions: list[Action]) -> None:
    """Send one replica what it should have now, by the last plan. This takes no look at the others."""
    if name in state.idle:
        assign.catch_up(state, name, now, actions)
    if _lacks_digest(state, name, now) and (state.comparing_all or not state.members[name].proven):
        _ask_for_digest(state, name, now, actions)
    _send_share(state, name, now, actions)


def uneven_share(passes: int, processes: int) -> float:
    """Return the share of time that equally fast processes idle without a delay: 0.4 for six passes on five."""
    if not passes or not processes:
        return 0.0
    return 1 - passes / (processes * math.ceil(passes / processes))


def _assign(state: State, items: Iterable[Item], now: float, actions: list[Action]) -> _Plan | None:
    """Plan and send some queued or running items. Return the plan, unless none of them can run."""
    if state.comparing:
        _ask_for_digests(state, now, actions)
    state.plan = {}
    if not (groups := _grouped(state, items)):
        return None
    has_queue = bool(state.queue)
    plan = _Plan(state, now)
    for group in groups:
        plan.add(group)
    state.plan = {name: tuple(share) for name, share in plan.shares.items()}
    for name in plan.shares:
        _send_share(state, name, now, actions, plan.repeated)
    if has_queue and state.idle and not state.settings.keeps_batches:
        for group in groups:
            _give_trials(state, plan, group, now, actions)
    return plan


def _grouped(state: State, items: Iterable[Item]) -> list[list[Item]]:
    """Return the items that can run now, in groups that the same replicas may run: a snapshot, evaluation, passes."""
    groups = defaultdict[tuple[object, ...], list[Item]](list)
    for item in sorted(items, key=lambda item: (-item.kind, item.step, item not in state.failures, item.part)):
        if assign.is_open(state, item) and not _must_wait(state, item):
            owner = state.settings_of(item).owner(item)
            troubles = (state.nonfinite.get(item), state.too_small.get(item), item in state.failures)
            groups[item.kind, item.step, owner, troubles].append(item)
    return list(groups.values())


class _Plan:
    """A plan that is being made. Times are seconds from now.

    Attributes:
        shares: Each replica's items, in the order in which it should run them.
        repeated: Those of them that another replica has already.
        first_reply: When the next reply is expected.
    """

    def __init__(self, state: State, now: float) -> None:
        self.shares = defaultdict[str, list[Item]](list)
        self.repeated: set[Item] = set()
        self.round_times = cache(partial(speeds.round_times, state))
        self.first_reply = math.inf
        self._state = state
        self._now = now
        self._latest = cache(self._fastest_lately)
        # When each replica can begin more. Of equal ones, that which has been idle longest comes first.
        self._free = {name: 0.0 for name in state.idle if not state.members[name].is_on_trial}
        self._to_beat: dict[Item, float] = {}
        for name, member in state.present.items():
            if member.items:
                self._add_busy(name, member)

    def add(self, items: list[Item]) -> None:
        """Give each item of a group to the replica that would finish it first, unless it runs and will end sooner."""
        state = self._state
        kind = items[0].kind
        names = _able(state, self._free, items[0])
        seconds = self.round_times(kind)
        if items[0] in state.failures:  # all replicas get their turn, which shows whether the item is at fault
            seconds = dict.fromkeys(names, max(seconds.values(), default=0.0))
        if state.settings.keeps_batches:
            items = self._leave_to_readers(items, names)
        handicap = self._handicap(items, names, seconds)
        ends = (self._free[name] + self.first_round(name, kind, seconds) + handicap for name in names)
        slots = [(end, 0, order, name) for order, (end, name) in enumerate(zip(ends, names, strict=True))]
        heapq.heapify(slots)
        left = deque(sorted(items, key=lambda item: -self._to_beat.get(item, math.inf)))
        while slots and left and slots[0][0] < self._to_beat.get(left[0], math.inf):
            end, rounds, order, name = slots[0]
            end -= 0.0 if rounds else handicap
            member = state.members[name]
            taken = [left.popleft()]
            if member.width > 1 and not _runs_alone(state, taken[0]):
                while left and len(taken) < member.width and end < self._to_beat.get(left[0], math.inf):
                    taken.append(left.popleft())
            self.shares[name] += taken
            self.repeated.update(self._to_beat.keys() & taken)
            self._free[name] = end - member.round_trip.margin
            heapq.heapreplace(slots, (end + seconds[name], rounds + 1, order, name))

    def first_round(self, name: str, kind: Kind, seconds: dict[str, float]) -> float:
        """Return how long a request of one round takes, if rounds take these seconds."""
        member = self._state.members[name]
        return member.rounds_for(kind, 1) * seconds[name] + member.round_trip.margin

    def _handicap(self, items: list[Item], names: Sequence[str], seconds: dict[str, float]) -> float:
        """Return the `throughput.handicap` of a step's passes, if none of them runs yet."""
        state = self._state
        if not (state.settings.delay and items and items[0].kind is Kind.PASS) or self._to_beat.keys() & items:
            return 0.0
        replicas = [throughput.Timed(state.members[name], seconds[name]) for name in names]
        return throughput.handicap(replicas, len(state.settings_of(items[0]).committer.passes), state.settings.delay)

    def _add_busy(self, name: str, member: Member) -> None:
        """Note when a replica will be free, and by when another would have to finish its items to be of use."""
        state = self._state
        trip = member.round_trip
        kind = member.items[0].kind
        left = member.since + member.rounds * self.round_times(kind)[name] - self._now
        self.first_reply = min(self.first_reply, left)
        excess = max(0.0, -left)
        left = max(left, excess * trip.overdue)
        if member.status in (Status.FAILING, Status.ON_TRIAL) or self._straggles(member, kind):
            left = math.inf
        # Another replica would first have to compute the features that this one has cached.
        self._expect(member.items, 0.0 if state.settings.keeps_batches and left < math.inf else left / trip.head_start)
        for items in member.waiting:
            left += member.rounds_of(items) * self.round_times(items[0].kind)[name]
            self._expect(items, left / trip.head_start)
        if left < math.inf and member.status.gets_work:
            self._free[name] = max(left, excess)

    def _expect(self, items: Iterable[Item], seconds: float) -> None:
        for item in items:
            self._to_beat[item] = min(seconds, self._to_beat.get(item, math.inf))

    def _straggles(self, member: Member, kind: Kind) -> bool:
        """Return whether a replica is late. If all work has become slower, it may take as long as the others."""
        if not assign.is_late(self._state, member, self._now):
            return False
        return self._now - member.since > member.round_trip.head_start * member.rounds * self._latest(kind)

    def _fastest_lately(self, kind: Kind) -> float:
        members = (self._state.members[name] for name in self._state.idle)
        return min(((member.times.get(kind) or (0.0,))[-1] for member in members), default=0.0)

    def _leave_to_readers(self, items: list[Item], names: Sequence[str]) -> list[Item]:
        """Give each queued item to the replica that has cached its batch, unless that is late. Return the others."""
        able = set(names)
        others = []
        for item in items:
            reader = self._state.readers.get((item.kind, item.part), "")
            if reader in able and item not in self._to_beat:
                self.shares[reader].append(item)
            else:
                others.append(item)
        return others


def _able(state: State, names: Iterable[str], item: Item) -> list[str]:
    """Return those of the replicas that may be given an item.

    A guest gets no snapshot, no cached batch and no item of a doubted step, unless none of the lead's replicas can run
    it. A replica does not repeat its own non-finite pass, or write a snapshot after its last has failed, if others can.
    An item for which some replicas have lacked the memory goes to those of other kinds, if there are any.
    """
    if item in state.nonfinite and (others := set(assign.witnesses(state, state.nonfinite[item], item))):
        return [name for name in names if name in others]
    if larger := set(assign.larger(state, item)):
        return [name for name in names if name in larger]
    if item.kind is Kind.SNAPSHOT and state.cannot_save and assign.can_save(state):
        names = [name for name in names if name not in state.cannot_save]
    settings = state.settings_of(item)
    owner = settings.owner(item)
    if item.kind is Kind.SNAPSHOT or settings.keeps_batches or state.doubted:
        present = state.present
        names = [name for name in names if not has_stand_in(present, name, owner)]
    return [name for name in names if owner in ("", state.members[name].owner)]


def _must_wait(state: State, item: Item) -> bool:
    """Return whether an item is a joining pass, and another pass of its owner has no result yet."""
    if not assign.is_joining_pass(state, item):
        return False
    owner = state.settings.owner
    others = (other for other in state.work if other.kind is Kind.PASS and other != item)
    return any(owner(other) == owner(item) and other not in state.results for other in others)


def _send_share(state: State, name: str, now: float, actions: list[Action], repeated: set[Item] | None = None) -> None:
    """Send a replica the next requests of its share, as far as it should have them now.

    Args:
        repeated: Running items in a plan that is new. Only an idle replica repeats any.
    """
    while (share := state.plan.get(name)) and _takes_request(state, name, now, len(share)):
        planned = _next_request(state, state.members[name], share)
        state.plan[name] = share[len(planned) :]
        repeats = repeated.intersection(planned) if repeated and name in state.idle else ()
        if items := tuple(item for item in planned if item in repeats or item in state.queue):
            if repeats:
                state.count("late")
            state.queue = _without(state.queue, [item for item in items if item not in repeats])
            assign.give(state, name, items, now, actions)


def _without(queue: tuple[Item, ...], items: Iterable[Item]) -> tuple[Item, ...]:
    for item in items:  # they are near the front, so this is faster than a look at each queued item
        index = queue.index(item)
        queue = queue[:index] + queue[index + 1 :]
    return queue


def _takes_request(state: State, name: str, now: float, planned: float = math.inf) -> bool:
    """Return whether a replica is idle, or should have its next request already. It has this many planned items."""
    if name in state.idle:
        return True
    if state.status(name) is not Status.WORKING:
        return False
    member = state.members[name]
    if member.kind is None or any(items[0].kind is not Kind.DIGEST for items in member.waiting):
        return False
    if not member.round_trip.is_short:
        return bool(state.settings.delay) and Kind.PASS in state.durations_of(member.owner)
    if state.failures or state.settings.keeps_batches or member.kind is Kind.SNAPSHOT:
        return False
    seconds = member.rounds * (member.round_time(member.kind) or 0.0)
    is_near_end = 0 < member.since + seconds - now <= _LEAD and not assign.is_catch_up(member.items[0])
    # Ray takes 20 ms for a reply and a request. After a short pass, that costs more than the wrong replica would.
    is_short = bool(state.settings.delay) and seconds <= _LEAD
    return is_near_end and (planned > 1 or is_short or speeds.noise(state) <= _STEADY)


def _next_request(state: State, member: Member, share: tuple[Item, ...]) -> tuple[Item, ...]:
    """Return the first items of a share, as far as they go into one request. They are of one kind and one step.

    A sweep fails as a whole, so after a failure a replica gets a single round, which shows the item at fault.
    """
    first = share[0]
    is_timed = first.kind in state.durations_of(member.owner)
    is_whole = not member.round_trip.is_short and is_timed
    if state.settings.keeps_batches:
        share = share[:1]
    elif member.misses or not (is_whole or first.kind in member.swept):
        share = share[: member.width]
    elif not is_whole:
        share = share[: member.width * MOST_SWEPT_ROUNDS]
    alike = takewhile(lambda item: item.kind is first.kind and item.step == first.step, share)
    if is_whole and member.processes == 1:
        return tuple(alike)
    return tuple(takewhile(lambda item: not _runs_alone(state, item), alike)) or (first,)


def _runs_alone(state: State, item: Item) -> bool:
    """Return whether an item needs a request of its own. Shards gather weights, so all run equally many forwards."""
    committer = state.settings_of(item).committer
    return item.kind is Kind.SNAPSHOT or (item.kind is Kind.PASS and committer.runs_alone(item.part))


def _give_trials(state: State, plan: _Plan, items: list[Item], now: float, actions: list[Action]) -> None:
    """Now and then, let a replica that is slow or on trial repeat another's pass. So nobody waits for it."""
    if items[0].kind is not Kind.PASS or items[0] in state.nonfinite or items[0] in state.too_small:
        return
    due = [name for name in _able(state, state.idle, items[0]) if _is_due_for_trial(state, state.members[name])]
    queued = set(state.queue)
    running = [item for item in items if item not in queued]
    if due and running:
        seconds = partial(plan.first_round, kind=Kind.PASS, seconds=plan.round_times(Kind.PASS))
        fastest = min(map(seconds, _able(state, state.present, items[0])))
        left_out = (name for name in due if seconds(name) > fastest or state.members[name].is_on_trial)
        for name, item in zip(left_out, cycle(running)):
            assign.give(state, name, (item,), now, actions)


def _is_due_for_trial(state: State, member: Member) -> bool:
    times = member.times.get(Kind.PASS, ())
    usual = member.round_time(Kind.PASS)
    if usual is None or member.misses:
        return True
    is_new = len(times) < speeds.SETTLED or times[-1] < _FASTER * usual
    return state.step - member.worked >= (1 if is_new else _TRIAL_INTERVAL)


def _ask_for_digests(state: State, now: float, actions: list[Action]) -> None:
    """Ask the replicas for their digests. Unless all are compared, two proven replicas suffice to prove newcomers."""
    present = state.present
    asked = (member for name, member in present.items() if name in state.digests or member.owes(Kind.DIGEST))
    witnesses = sum(member.proven for member in asked)
    for name, member in ({name: present[name] for name in state.idle} | dict(present)).items():
        if (state.comparing_all or not member.proven or witnesses < _WITNESSES) and _lacks_digest(state, name, now):
            witnesses += member.proven
            _ask_for_digest(state, name, now, actions)


def _lacks_digest(state: State, name: str, now: float) -> bool:
    """Return whether a replica could be asked for this step's digest now, and has not been."""
    if not state.comparing or name in state.digests or not _takes_request(state, name, now):
        return False
    return not state.members[name].owes(Kind.DIGEST)


def _ask_for_digest(state: State, name: str, now: float, actions: list[Action]) -> None:
    part = assign.AT_STOP if state.stopping and state.phase is Phase.CLOSING else 0
    assign.give(state, name, (Item(Kind.DIGEST, state.step, part),), now, actions)
