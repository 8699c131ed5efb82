"""Who repeats which pass in a check (`checks`).

A check waits for the replicas that take part, so a slow one takes no part in it. If it has a pass in the step, a faster
replica repeats that. Otherwise its vote is *deferred*: it repeats a pass while the run goes on, and its result is
compared when it arrives.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import chain
from statistics import median_low

from actors.membership.names import replica_guest, replica_owner
from actors.protocol.assign import give, is_late
from actors.protocol.member import Status
from actors.protocol.messages import Action, Item, Reply
from actors.protocol.speeds import round_times
from actors.protocol.state import Deferred, Result, State
from zoray.step.records import Kind

_SLOWDOWN = 2.0
"""Multiple of a replica's last pass time after which a pass that it repeats is late."""

_MAX_ASKED = 5
"""Maximum number of replicas that run one pass in a check."""

_SLOW = 2.0
_WORTH_WAITING = 1.0
"""A replica is slow if a pass takes it this multiple of the time of the step's median pass, and these seconds more."""

_RECENT_STEPS = 2
"""Most commits that a busy replica may lack to be sent a further request. An idle one has caught up."""


def authors(state: State) -> set[str]:
    """Return the replicas whose passes count in this step."""
    return {result.replica for item, result in state.results.items() if item.kind is Kind.PASS}


def voters(votes: Iterable[Result]) -> list[str]:
    """Return the replicas that have given these results."""
    return [vote.replica for vote in votes]


def independence(state: State) -> Callable[[str, str], bool]:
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


def is_awaited(state: State, name: str, now: float) -> bool:
    """Return whether a check waits for a replica. A final or a contested one waits for a straggler, until it ends."""
    if not state.status(name).owes_check:
        return False
    member = state.members[name]
    if state.stopping and member.kind is Kind.SNAPSHOT and member.items[0].step < state.step:  # its storage may hang
        return False
    return not is_late(state, member, now) or state.has_final_check or bool(state.contested)


def slow_replicas(state: State) -> set[str]:
    """Return the replicas that a check should not wait for. In or after a disagreement, it needs all of them."""
    if state.contested or any(state.is_disputed(name) for name in state.members if state.disputes):
        return set()
    rounds = round_times(state, Kind.PASS)
    seconds = {name: member.rounds_for(Kind.PASS, 1) * rounds[name] for name, member in state.members.items()}
    by_owner = defaultdict[str, list[float]](list)
    for item, result in state.results.items():
        if item.kind is Kind.PASS and result.replica in seconds:
            by_owner[replica_owner(result.replica)].append(seconds[result.replica])
    limits = {owner: _SLOW * median_low(times) + _WORTH_WAITING for owner, times in by_owner.items()}
    slow = (name for name, own in seconds.items() if own > limits.get(replica_owner(name), own))
    return {name for name in slow if not knows_checks(state, name)}


def pair_up(state: State, now: float, actions: list[Action]) -> None:
    """Ask the replicas that are due for a check to repeat passes of other machines.

    If the two results agree, that clears both the author and the repeater. So each replica needs only one partner.

    A straggler may have no result in this step, and still be busy. The check waits for it until it is late. Unless
    the check is final, two kinds of replicas are left to the next one instead: one that is writing a snapshot, and such
    a straggler with a long round trip. Slow ones are left to `defer_votes`. Those that reply soon are asked first.
    """
    due = {name for name in state.due if is_awaited(state, name, now)}
    slow = slow_replicas(state)
    if not (state.has_final_check or state.contested):
        state.lagging |= state.due & slow
        due = {name for name in due - slow if not state.members[name].owes(Kind.SNAPSHOT)}
        at_hand = state.idle.keys() | authors(state)
        due = {name for name in due if name in at_hand or state.members[name].round_trip.is_short}
    ready = sorted(_ready_to_repeat(state, due))
    if ready:
        rng = random.Random(f"{state.secret}/{state.step}/{len(state.asked)}")
        passes = sorted(item for item in state.results if item.kind is Kind.PASS)
        rng.shuffle(passes)
        passes.sort(key=lambda item: state.results[item].replica in state.idle)  # so a busy author need not be asked
        passes.sort(key=lambda item: state.results[item].replica not in slow)
        disputed = {dispute.item for dispute in state.disputes.values()}
        passes.sort(key=lambda item: item not in disputed)
        rng.shuffle(ready)
        ready.sort(key=lambda name: (name in slow, not state.members[name].round_trip.is_short))
        independent = independence(state)
        author = {item: state.results[item].replica for item in passes}
        aware = {name for name in author.values() if name in state.members and knows_checks(state, name)}
        lacking = aware - {votes[0].replica for votes in state.votes.values()}
        unpaired = set(state.lagging)
        # Prefer a pass whose author is due too: that one repetition then checks both replicas.
        wishes: list[Callable[[Item], bool]] = [
            lambda item: author[item] in lacking,
            lambda item: (author[item] in due or author[item] in unpaired) and item not in state.votes,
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
            unpaired.discard(author[item])
            state.votes.setdefault(item, (state.results[item],))
            _ask(state, name, item, now, actions)
    state.due = frozenset(due)


def _still_wished(items: deque[Item], wish: Callable[[Item], bool]) -> Iterable[Item]:
    """Return the items that meet a wish. One that has ceased to meet it never will again, so it is dropped."""
    while items and not wish(items[0]):
        items.popleft()
    return filter(wish, items)


def knows_checks(state: State, name: str) -> bool:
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
    if name in state.deferred and state.deferred[name].item == item:
        del state.deferred[name]
    state.asked[item] = (*state.asked.get(item, ()), name)
    give(state, name, (item,), now, actions)
    # No other replica can take this repetition over, so its timeout follows this replica's own speed.
    member = state.members[name]
    state.members[name] = replace(member, timeout=max(member.timeout, _SLOWDOWN * member.pass_seconds))


def ask_another(state: State, item: Item, now: float, actions: list[Action]) -> bool:
    """Ask for a further result, first on a machine that has not voted. Return whether one can be expected."""
    voted = voters(state.votes[item])
    asked = {*voted, *state.asked[item]}
    able = (name for name, member in state.members.items() if member.status is not Status.LEAVING)
    able = (name for name in able if is_awaited(state, name, now))
    independent = independence(state)
    apart = {name: sum(independent(name, voter) for voter in voted) for name in able if name not in asked}
    best = max(apart.values(), default=0)
    if best == 0 or len(asked) >= _MAX_ASKED:
        return False
    if idle := [name for name, count in apart.items() if count == best and name in state.idle]:
        platform = state.platforms.get(voted[0])
        slow = slow_replicas(state)
        chosen = max(idle, key=lambda name: (name not in slow, state.platforms.get(name) == platform))
        _ask(state, chosen, item, now, actions)
    return True


def replace_lost_checkers(state: State, now: float, actions: list[Action]) -> None:
    """Ask another replica at once if one falls silent or ends while it repeats a pass."""
    for name in sorted(state.repeating.keys() - state.present.keys()):
        item = state.repeating.pop(name)
        if len(state.votes.get(item, ())) == 1 and item not in state.repeating.values():
            ask_another(state, item, now, actions)


def take_vote(state: State, event: Reply) -> bool:
    """Record a reply as a vote if it is for a repeated pass. Return whether it was."""
    if state.repeating.get(event.replica) != event.item or event.item not in state.votes:
        return False
    del state.repeating[event.replica]
    state.votes[event.item] = (*state.votes[event.item], Result(event.replica, event.payload))
    return True


def check_remaining(state: State, now: float, actions: list[Action]) -> None:
    """Have any replica repeat a pass of each author that has found no partner, as when the others have had no pass."""
    tried = {state.results[item].replica for item in state.asked if item in state.results}
    passes = {result.replica: item for item, result in state.results.items() if item.kind is Kind.PASS}
    for name in sorted(state.owing.intersection(passes) - tried):
        item = passes[name]
        state.votes[item] = (state.results[item],)
        state.asked[item] = ()
        if not ask_another(state, item, now, actions):
            del state.votes[item]


def check_neighbors(state: State, now: float, actions: list[Action]) -> None:
    """Let replicas that share a machine with all authors repeat one of their passes, beside a witness from another."""
    asked = set(chain(*state.asked.values()))
    unpaired = {name for name in state.owing - asked - authors(state) if is_awaited(state, name, now)}
    passes = {replica_owner(result.replica): item for item, result in state.results.items() if item.kind is Kind.PASS}
    for owner, item in passes.items():
        if names := [name for name in sorted(_ready_to_repeat(state, unpaired)) if replica_owner(name) == owner]:
            state.votes[item] = (state.results[item],)
            state.asked[item] = tuple(name for name in state.asked.get(item, ()) if name in state.owing)
            ask_another(state, item, now, actions)
            for name in names:
                if name not in state.repeating:
                    _ask(state, name, item, now, actions)


def defer_votes(state: State, now: float, actions: list[Action]) -> None:
    """Let each slow replica that is due repeat a pass of this step, unless it runs one of them anyway."""
    for name, deferred in tuple(state.deferred.items()):
        if name not in state.members or not (deferred.own or deferred.item in state.members[name].assigned):
            del state.deferred[name]  # its pass has failed
            state.lagging |= {name}
    state.lagging = state.lagging.intersection(state.members).difference(state.deferred)
    if not state.lagging:
        return
    independent = independence(state)
    passes = sorted(item for item, result in state.results.items() if item.kind is Kind.PASS)
    random.Random(f"{state.secret}/{state.step}/deferred").shuffle(passes)
    for name in sorted(name for name in state.lagging if state.status(name) is Status.WORKING):
        member = state.members[name]
        others = [item for item in passes if independent(name, state.results[item].replica)]
        item = next((item for item in others if item in member.assigned), None)
        is_near = name in state.idle or state.step - max(member.held, member.sent) <= _RECENT_STEPS
        if item is None and others and is_near and not member.owes(Kind.SNAPSHOT):
            item = others[0]
            give(state, name, (item,), now, actions)
        if item is not None:
            state.deferred[name] = Deferred(item, state.extent, state.settings.committer, state.results[item])
            state.lagging -= {name}


def deferred_vote(state: State, reply: Reply) -> Deferred | None:
    """Return the deferred vote that a reply brings, if it does."""
    deferred = state.deferred.get(reply.replica)
    return deferred if deferred and (deferred.item, deferred.extent) == (reply.item, reply.extent) else None
