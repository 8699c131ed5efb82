"""Guests behind the real `GuestLink`. Their mailboxes are simulated: an order's answer comes a round trip late."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from dataclasses import replace
from functools import partial

from actors.guests.guest import _STRIKES
from actors.guests.link import GuestLink
from actors.membership.roster import guest_machine
from actors.transport import records
from actors.transport.mail import Answer, Order
from tests.support.simulation.cluster import Machine
from tests.support.simulation.replica import Call, Replica
from zoray.ledger.commits import HASH_SIZE

_AWAY_SECONDS = 200.0


class Reception:
    """Gives the fleet each guest's replica. One that is alive keeps its weights, and any other is replaced."""

    def __init__(self, mailboxes, config, term, fleet, journal, status):
        self.process = asyncio.get_running_loop()
        self.world = self.process.world
        self.fleet = fleet
        self._links: dict[int, SimulatedGuestLink] = {}
        self._strikes = Counter()
        self._away_until: dict[int, float] = {}
        self._looking = None
        if self.world.faults.guests:
            self._looking = asyncio.create_task(self._look(config, term))

    async def close(self):
        if self._looking is not None:
            self._looking.cancel()

    async def _look(self, config, term):
        await self.process.in_thread(0.01, list)  # the first listing
        while term.holds():
            for number, guest in enumerate(self.world.faults.guests):
                link = self._links.get(number)
                if link and link.replica.dead:
                    self.fleet.end(link.name, "it has ended on the guest's machine", fault=True)
                if link and link.reason:
                    self._count_strike(number, self._links.pop(number))
                is_away = self.world.now < self._away_until.get(number, 0.0)
                if not (number in self._links or is_away or guest_machine(guest) in self.fleet.members.avoided):
                    self._seat(number, guest, config, term)
            await asyncio.sleep(1.0)

    def _count_strike(self, number, link):
        """Turn a guest away as the real reception does. Its owner starts it again some minutes later."""
        self._strikes[number] += link.has_failed
        if self._strikes[number] == _STRIKES:
            self._strikes[number] = 0
            self._away_until[number] = self.world.now + _AWAY_SECONDS
            self.world.fault("guests turned away", link.name, _AWAY_SECONDS)

    def _seat(self, number, guest, config, term):
        world = self.world
        owners = self.fleet.members.all_owners
        name = self.fleet.members.next_name(owners[number % len(owners)], guest)
        if number not in world.guests or world.guests[number].dead:
            width = 1 if guest in world.speeds else world.rng.choice([1, 1, 2, 4])
            world.guests[number] = GuestReplica(world, name, [Machine(guest_machine(guest), width)] * width)
        replica = world.named[name] = world.guests[number]
        replica.name = name
        world.symptom("guests seated")
        self._links[number] = SimulatedGuestLink(replica, config, term)
        self.fleet.receive(self._links[number])


class SimulatedGuestLink(GuestLink):
    """The link, and its own `Mailbox`."""

    def __init__(self, replica, config, term):
        super().__init__(replica.name, replica.nodes, config, term, self, replica.name)
        self.has_failed = False
        self.may_found = bool(term.guest)
        self.replica = replica
        self.process = asyncio.get_running_loop()

    def checked(self, reply, config, recorded):
        return replace(reply, platform="")  # the simulated header is too short for `check_guest`

    async def load(self, name, config, snapshots, data_digest=""):
        await self.ask(records.Load(name, config, snapshots, 0, None, data_digest))

    async def run_items(self, items, commits, extent, cut=None):
        world = self.replica.world
        world.happened["assignments of guests"] += 1
        world.happened["shares of several rounds"] += len(items) > len(self.nodes)
        with world.work.request(self, items, extent):
            return await super().run_items(items, commits, extent, cut)

    async def exchange(self, order, most_replies, most_bytes):
        answer = self.process.create_future()
        if self._term.holds():
            self.replica.take(order, answer)
        return await answer

    def dismiss(self, replica, reason, fault):
        self.has_failed = fault
        self.replica.die()

    def take_progress(self, replica):
        return []

    async def standstill(self):
        replica = self.replica
        return ["stands"] if replica.is_hung or replica.frozen_until > replica.world.now else None

    def turn_away(self, reason):
        self.replica.die()


class GuestReplica(Replica):
    """Reads the commits that it lacks from the ledger, and runs an order's items round by round."""

    def __init__(self, world, name, machines):
        super().__init__(world, name, machines)
        self._orders: deque[tuple[Order, asyncio.Future]] = deque()
        self._heard_at = 0.0

    def take(self, order: Order, answer: asyncio.Future) -> None:
        self._orders.append((order, answer))
        if len(self._orders) == 1:
            self._begin_order()

    def _begin_order(self) -> None:
        order, _ = self._orders[0]
        if order.step and order.step > self.step:
            stored = self.world.disk.durable
            start = stored.find(self.head) + HASH_SIZE
            end = stored.find(order.head) + HASH_SIZE
            if not HASH_SIZE <= start < end:  # the ledger no longer ends that way
                self.die()
                return
            self.shards[0].catch_up(stored[start:end])
        width = len(self.shards)
        requests = order.requests * width if any(map(records.is_record, order.requests)) else order.requests
        padded = requests + requests[-1:] * (-len(requests) % width)
        replies = {}

        def note(number: int, reply: bytes) -> None:
            replies[number] = reply
            if len(replies) == len(padded):
                self.world.after(0.0, lambda: self._answer(tuple(replies[n] for n in range(len(requests)))))

        for number, request in enumerate(padded):
            self.receive(self.shards[number % width], Call(0, request, partial(note, number)))
        if not requests:
            self._answer(())

    def _answer(self, replies: tuple[bytes, ...]) -> None:
        world = self.world
        order, answer = self._orders.popleft()
        self._heard_at = max(self._heard_at, world.now + world.faults.round_trip * world.rng.uniform(0.7, 1.3))
        world.at(self._heard_at, lambda: answer.done() or answer.set_result(Answer(order.number, replies)))
        if self._orders:
            self._begin_order()
