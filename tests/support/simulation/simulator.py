"""One schedule: coordinators, replicas, machines, a network and a disk, in one thread with a clock of its own.

The coordinator's loop, the state machines, the wire format, the handover, the terms and the ledger are the real ones.
The fleet and the replicas are simulated. Everything random comes from a seed, so a schedule can be repeated. A schedule
must end as the undisturbed run does.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, replace
from types import SimpleNamespace

from actors.coordinator import read_end
from tests.support.simulation.disk import FOLDER, Disk, PowerCutError
from tests.support.simulation.loop import InvariantError, SteppedCoordinator
from tests.support.simulation.model import START, Problem, Undisturbed, apply, digest, spsa, undisturbed
from zoray._core.ledger.commits import Commit
from zoray._core.ledger.log import Ledger
from zoray._core.methods import METHODS
from zoray._core.pacing.pace import Extent
from zoray._core.protocol import membership
from zoray._core.protocol import messages as m
from zoray._core.protocol.growth import Workforce
from zoray._core.protocol.handover import Handover
from zoray._core.protocol.opening import initial_state
from zoray._core.protocol.state import Settings, State
from zoray._core.protocol.wire import (
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
    extent_of,
    missing_commits,
)
from zoray._core.store.folder_lock import FolderTerm
from zoray.errors import LedgerError

CALM_AFTER = 600.0
"""Nothing fails after so many seconds, and the run has to end. A pass takes about 10."""

LATEST_END = 200_000.0
NEVER = 1e9

RAY_TIMEOUT = 63.0
"""Seconds after which Ray gives a silent machine up."""


class KilledError(Exception):
    """The coordinator's process dies between two of its actions."""


@dataclass(frozen=True)
class Faults:
    """What goes wrong in a schedule, as probabilities and as mean seconds between two events."""

    replicas: int = 4
    message_lost: float = 0.0
    message_doubled: float = 0.0
    delay: float = 0.01
    item_fails: float = 0.0
    crash_every: float = NEVER
    freeze_every: float = NEVER
    scale_every: float = NEVER
    stop_every: float = NEVER
    disk_fault: float = 0.0
    power_cut: float = 0.0
    takeover_every: float = NEVER
    killed_in_action: float = 0.0
    shards: int = 1
    machines: str = "abc"
    computing: float = 0.0
    reply_malformed: float = 0.0
    longest_start: float = 60.0
    guests: tuple[str, ...] = ()
    round_trip: float = 1.0
    silence_every: float = NEVER


def draw(rng: random.Random) -> tuple[Problem, Faults]:
    """A random run and random faults."""
    steps = rng.choice([0, 1, 4, 6, 8])
    pick = rng.choice
    settings = Settings(
        max_steps=steps,
        committer=spsa(pick([1, 2, 4, 7]), pick([1, 1, 3]), pick(list(METHODS))),
        learning_rate=lambda step: 0.1 / (1 + step),
        weight_decay=pick([0.0, 0.1]),
        eval_steps=pick([None, 2, 3]),
        eval_batches=pick([0, 1, 3]),
        save_steps=pick([None, 2]),
        keeps_batches=pick([False, False, True]),
        check_share=pick([0.0, 0.3, 1.0]),
    )
    first = rng.randint(0, steps)
    nan_steps = range(first, first + rng.choice([1, 3, 5])) if rng.random() < 0.2 else range(0)
    faults = Faults(
        replicas=pick([1, 2, 3, 5, 8]),
        message_lost=pick([0.0, 0.0, 0.05, 0.3]),
        message_doubled=pick([0.0, 0.1, 0.5]),
        delay=pick([0.01, 3.0, 30.0]),
        item_fails=pick([0.0, 0.0, 0.05]),
        crash_every=pick([NEVER, 100.0, 30.0, 10.0]),
        freeze_every=pick([NEVER, 100.0]),
        scale_every=pick([NEVER, 80.0]),
        stop_every=pick([NEVER, NEVER, 200.0]),
        disk_fault=pick([0.0, 0.5, 1.0]),
        power_cut=pick([0.0, 0.02, 0.05]),
        shards=pick([1, 1, 2, 5]),
        takeover_every=pick([NEVER, 200.0, 50.0]),
        killed_in_action=pick([0.0, 0.0, 0.03]),
        computing=pick([0.0, 2.0, 30.0]),
        reply_malformed=pick([0.0, 0.0, 0.03]),
    )
    return Problem(settings, pick([0, 0, 0, 5]), nan_steps), faults


def with_guests(seed: int) -> Simulation:
    """A random schedule in which guests have some of the replicas, or all of them."""
    rng = random.Random(seed)
    problem, faults = draw(rng)
    guests = tuple(rng.choice(["desk", "cloud", "spot"]) for _ in range(rng.randint(1, 5)))
    faults = replace(faults, guests=guests, round_trip=rng.choice([0.5, 10.0]), replicas=rng.choice([0, 1, 2]))
    return Simulation(seed, problem, faults)


def with_a_liar(seed: int) -> Simulation:
    """A schedule in which a replica, or all of a machine, negates its slopes from some step on."""
    rng = random.Random(seed)
    settings = Settings(16, spsa(8, 2), lambda step: 0.01, save_steps=rng.choice([None, 5]), check_share=0.25)
    faults = Faults(rng.choice([4, 6]), machines="abcd", takeover_every=rng.choice([NEVER, 80.0]))
    liars = {rng.choice(["r0", "r3", "a", "c"]): rng.randint(0, 12)}
    faults = replace(faults, computing=rng.choice([0.0, 10.0]))
    return Simulation(seed, Problem(settings), faults, liars=liars)


class Simulation:
    """One schedule.

    Args:
        seed: of everything random.
        problem, faults: drawn from the seed by default.
        corrupt: replicas whose weights change by themselves, and at which step.
        liars: replicas, or machines, that negate their slopes from a step on.
        disk_fault: the system call of the first coordinator that fails, and how (see `Disk`).
        power_cut: the action of the coordinators before which the power fails.

    Attributes:
        happened: how often which fault occurred.
        ends: of the coordinators that ended the run, rightly or not.
        speeds: by how much slower than others a replica is; drawn if not given.
        tick: seconds between two ticks.
        spread: share by which the time of a pass varies.
        before_action: called before a coordinator carries out an action.
        recent: the weights of the last steps that each snapshot holds too, for a delay.
        rooms: the machines that Ray lists, each with the number of processes that fit on it.
        silent_until, unanswered: when each frozen machine goes on, and the machines that fail their health checks.
        compacts, floor: whether coordinators drop old commits, and up to which step they have.
    """

    fsync_works = True

    def __init__(
        self,
        seed: int,
        problem: Problem | None = None,
        faults: Faults | None = None,
        *,
        corrupt: dict[str, int] | None = None,
        disk_fault: tuple[int, str] | None = None,
        power_cut: int = 0,
        liars: dict[str, int] | None = None,
    ) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        drawn = draw(self.rng)
        self.problem = problem or drawn[0]
        self.faults = faults or drawn[1]
        self.expected = self.expect()
        self.corrupt = dict(corrupt or {})
        self.disk_fault = disk_fault
        self.power_cut_at = power_cut
        self.disk = Disk(self.rng, fsync_works=self.fsync_works)
        self.now = 0.0
        self.finished = False
        self.wrong = False
        self.acknowledged = 0
        self.compacts = False
        self.floor = 0
        self.happened: Counter[str] = Counter()
        self.ends: list[m.Finish] = []
        self.speeds: dict[str, float] = {}
        self.tick = 10.0
        self.spread = 0.5
        self.before_action: Callable[[Process, m.Action], object] = lambda process, action: None
        self.snapshots = [(0, START, self.expected.ledger[self.expected.ends[0] - 32 : self.expected.ends[0]])]
        self.recent = {self.snapshots[0]: {0: START}}
        self.agreed: dict[int, int | None] = {0: digest(START)}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self.coordinator: Process | None = None
        self.liars = liars or {}
        self.epoch = 0
        self.rooms = dict.fromkeys(self.faults.machines, 4)
        self.silent_until: dict[str, float] = {}
        self.unanswered: set[str] = set()
        self.shortest_start = 5.0
        self.handover: Handover | None = None
        self.replicas: dict[str, Replica] = {}
        self.guests: dict[int, Replica] = {}
        self.lock = SimpleNamespace(read_bytes=lambda: b"%d" % self.epoch)

    @property
    def stormy(self) -> bool:
        return self.now < CALM_AFTER

    def expect(self) -> Undisturbed:
        return undisturbed(self.problem)

    def usable_snapshots(self) -> list[tuple[int, float, bytes]]:
        within_reach = (each for each in self.snapshots if each[0] >= self.floor)
        return [each for each in within_reach if self.agreed.get(each[0]) == digest(each[1])]

    def before_append(self, commit: Commit) -> None:
        """Do nothing: what is expected does not depend on the commits."""

    def run(self) -> Simulation:
        """Play the schedule to its end.

        Raises:
            InvariantError: it does not end as the undisturbed run.
        """
        faults = self.faults
        rng = self.rng
        self._every(faults.crash_every, lambda c: c.crash(rng.choice(list(c.replicas)), rng.choice([1.0, 1.0, 30.0])))
        self._every(
            faults.freeze_every, lambda c: c.replicas[rng.choice(list(c.replicas))].freeze(rng.uniform(10, 200))
        )
        self._every(faults.scale_every, lambda c: c.rebalance(membership.ScaleRequested(rng.randint(1, 8))))
        self._every(faults.stop_every, lambda c: c.feed(m.StopRequested()))
        self._every(faults.takeover_every, lambda c: self.take_over(rng.choice([NEVER, rng.uniform(1.0, 60.0)])))
        if faults.silence_every < NEVER:
            self._every(faults.silence_every, lambda _: self._silence_any())
        self.at(0.0, self.start_coordinator)
        self.at(CALM_AFTER, lambda: setattr(self.disk, "fault_in", None))
        try:
            while not self.finished:
                if not self._events or self.now > LATEST_END:
                    raise InvariantError(f"no progress: still at step {self.acknowledged} at time {self.now:.0f}")
                self.now, _, call = heapq.heappop(self._events)
                try:
                    call()
                except PowerCutError:
                    self.happened["power cuts"] += 1
                    self.disk.power_cut()
                    self.end_coordinator()
                except KilledError:
                    self.take_over(NEVER)
        except Exception as error:
            replay = f"ZORAY_SEED={self.seed} python -m pytest tests/simulation"
            raise InvariantError(f"{replay}: {type(error).__name__}: {error}") from error
        return self

    def at(self, when: float, call: Callable[[], object]) -> None:
        heapq.heappush(self._events, (when, next(self._order), call))

    def silence(self, node: str, seconds: float = NEVER, freezes: bool = True) -> None:
        """A machine answers no health check for a while, or is gone. Unless it freezes, its replicas go on."""
        self.happened["silences"] += 1
        if freezes:
            self.silent_until[node] = self.now + seconds
        self.at(self.now + membership.SILENCE_TIMEOUT, lambda: self.unanswered.add(node))
        self.at(self.now + seconds, lambda: self.unanswered.discard(node))
        if seconds > RAY_TIMEOUT:
            self.at(self.now + RAY_TIMEOUT, lambda: self.rooms.pop(node))

    def _silence_any(self) -> None:
        self.silence(self.rng.choice(list(self.rooms)), self.rng.uniform(2.0, RAY_TIMEOUT), self.rng.random() < 0.5)

    def send(self, deliver: Callable[[], object], way: float = 0.0) -> None:
        """A message that may be lost, come twice, or overtake another."""
        if self.stormy and self.rng.random() < self.faults.message_lost:
            self.happened["messages lost"] += 1
            return
        for _ in range(1 + (self.rng.random() < self.faults.message_doubled)):
            self.at(self.now + way + self.rng.uniform(0, self.faults.delay), deliver)

    def start_coordinator(self) -> None:
        """Start or resume the run from what is on disk."""
        if self.disk_fault is not None:
            (self.disk.fault_in, self.disk.fault) = self.disk_fault
            self.disk_fault = None
        elif self.stormy and self.rng.random() < self.faults.disk_fault:
            self.disk.fault_in = self.rng.randint(1, 40)
            self.disk.fault = self.rng.choice(["cut", "torn", "full"])
        try:
            ledger = Ledger.open(FOLDER, writable=True, files=self.disk.files())
        except LedgerError as error:
            if "No space" not in str(error):
                raise
            self.end_coordinator()
            return
        if ledger.next_step < self.acknowledged:
            raise InvariantError(f"{self.acknowledged} steps were committed, {ledger.next_step} are left")
        self.epoch += 1
        self.coordinator = Process(self, ledger)
        self.coordinator.adopt()
        self.coordinator.tick()

    def take_over(self, frozen_for: float) -> None:
        """The coordinator dies, or wakes up after so many seconds. The replicas live on, and another one starts."""
        assert self.coordinator is not None
        self.happened["takeovers while computing"] += self.coordinator.loop.request is not None
        self.coordinator.frozen_until = self.now + frozen_for
        self.coordinator = None
        self.epoch += 1
        self.at(self.now + self.rng.uniform(0.1, 10.0), self.start_coordinator)

    def end_coordinator(self) -> None:
        """The job ends, and its replicas with it; somebody resumes the run."""
        if self.coordinator is not None:
            self.coordinator.ledger.close()
            self.coordinator.frozen_until = NEVER
        for replica in self.replicas.values():
            replica.dead = True
        self.handover = None
        self.replicas = {}
        self.coordinator = None
        self.disk.fault_in = None
        if not self.finished:
            self.at(self.now + self.rng.uniform(1.0, 50.0), self.start_coordinator)

    def judge(self, finish: m.Finish) -> None:
        """A coordinator has ended the run: check that it was right to."""
        self.happened[f"finished: {finish.reason}"] += 1
        self.ends.append(finish)
        if finish.reason in ("stopped", "storage", "failed"):
            # The last errors are reported, and the last crashes noticed, a while later.
            if self.now > CALM_AFTER + 100 and finish.reason != "stopped":
                raise InvariantError(f"the run ends without a cause: {finish.text}")
        elif finish.reason != self.expected.reason:
            raise InvariantError(f"the run ends as {finish.reason} ({finish.text}), not as {self.expected.reason}")
        elif self.disk.durable != self.expected.ledger:
            raise InvariantError("the ledger differs from that of the undisturbed run")
        elif finish.reason == "done" and finish.digest != digest(self.expected.weights[-1]):
            raise InvariantError("the final weights differ from those of the undisturbed run")
        else:
            self.finished = True
        self.end_coordinator()

    def _every(self, mean: float, fault: Callable[[Process], object]) -> None:
        """Let something go wrong at random times, if there is a coordinator with replicas."""

        def strike() -> None:
            if self.coordinator is not None and self.coordinator.replicas:
                fault(self.coordinator)

        when = self.rng.expovariate(1 / mean)
        while when < CALM_AFTER:
            self.at(when, strike)
            when += self.rng.expovariate(1 / mean)


class Process:
    """A coordinator's process, which may freeze or die. It runs the real loop, and stands in for that loop's fleet."""

    def __init__(self, world: Simulation, ledger: Ledger) -> None:
        self.world = world
        self.ledger = ledger
        settings = world.problem.settings
        self.replicas: dict[str, Replica] = {}
        self.handover = world.handover or Handover(world.faults.replicas or 1)
        self.members = replace(self.handover.members(world.faults.shards, world.now), sites=settings.sites)
        if not world.faults.replicas:
            self.members.left_to_guests = frozenset(self.members.all_owners)
        self.seats: dict[int, str] = {}
        # A real coordinator has looked at the machines, and started replicas, before it opens its first step.
        placed, _ = membership.rebalance(self.members, self._look(), world.now)
        end = read_end(ledger)
        workforce = Workforce().following(placed, world.now)
        workers = workforce.first_workers(placed, settings.pacing, ledger.next_step, end.pace, end.pace_before)
        self.workforce = Workforce.beginning_with(workers, world.now)
        state = initial_state(
            replace(settings, offloads=True),
            ledger.next_step,
            ledger.head,
            skipped=end.skipped,
            method_state=end.method_state,
            now=world.now,
            secret=str(world.rng.random()),
            pace=end.pace,
            workers=workers,
            reached=end.reached,
        )
        state.floor = world.floor
        self.handshake = SimpleNamespace(replaying=0)
        self.term = FolderTerm(world.lock, world.lock.read_bytes(), "job", world.epoch)
        self.frozen_until = 0.0
        if world.handover is not None:
            state = self.handover.continued(state)
        self.loop = SteppedCoordinator(self, state)

    @property
    def state(self) -> State:
        return self.loop.state

    @property
    def is_current(self) -> bool:
        return self.world.coordinator is self

    @property
    def alive(self) -> bool:
        return self.frozen_until <= self.world.now

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.world.at(self.world.now + seconds, lambda: self.when_awake(call))

    def when_awake(self, call: Callable[[], object]) -> None:
        """A coordinator that wakes up goes on with what it was doing, until it finds that its term is over."""
        if not self.alive:
            if self.frozen_until < NEVER:
                self.world.at(self.frozen_until, lambda: self.when_awake(call))
            return
        try:
            call()
        except (LedgerError, OSError) as error:  # a successor may have cut the ledger that this one reads
            if self.is_current:
                if isinstance(error, OSError):
                    raise
                self.world.judge(m.Finish("storage", self.state.step, error.what))
            else:
                self.world.happened["fenced"] += self.alive
                self.frozen_until = NEVER

    def write(self) -> None:
        """Check the term before the fleet writes the handover or ends a replica. The loop checks for itself."""
        if not self.alive:
            raise LedgerError("the job has ended")
        self.term.check()
        self.assert_current()

    def assert_current(self) -> None:
        if not self.is_current:
            raise InvariantError(f"the coordinator of epoch {self.term.epoch} writes in epoch {self.world.epoch}")

    def adopt(self) -> None:
        handover = self.handover
        for name in handover.leaving:
            self.world.replicas.pop(name, SimpleNamespace()).dead = True
        for name in tuple(self.members.replicas):
            replica = self.replicas[name] = self.world.replicas.get(name) or Replica(self, name, (), dead=True)
            self.later(self.world.rng.uniform(0.0, 3.0), lambda r=replica: r.claim(self, r.name in handover.proven))

    def tick(self) -> None:
        self.feed(m.Tick())
        self.look()
        self._receive_guests()
        self.later(self.world.tick, self.tick)

    def look(self) -> None:
        """Tell the membership which machines answer, and which Ray lists."""
        if changed := sorted((self.world.unanswered ^ self.members.silent.keys()) & self.world.rooms.keys()):
            self.rebalance(membership.MachinesChecked({node: node in self.members.silent for node in changed}))
        self.rebalance(self._look())

    def _receive_guests(self) -> None:
        """Give each guest's replica a seat. One that is alive keeps its weights, and any other is replaced."""
        world = self.world
        for number, guest in enumerate(world.faults.guests):
            node = membership.guest_machine(guest)
            if not self.alive or self.seats.get(number) in self.replicas or node in self.members.avoided:
                continue
            owners = self.members.all_owners
            name = self.seats[number] = self.members.next_name(owners[number % len(owners)], guest)
            self.rebalance(membership.GuestArrived(name, 1))
            replica = world.guests.get(number)
            if replica is None or replica.dead:
                replica = world.guests[number] = Replica(self, name, (node,))
            replica.name = name
            self.replicas[name] = replica
            self.later(world.rng.uniform(0.0, 3.0), lambda replica=replica: replica.claim(self, proven=False))

    def _look(self) -> membership.NodesSeen:
        used = Counter(node for replica in self.replicas.values() for node in replica.nodes)
        sites = self.members.sites
        nodes = tuple(
            membership.NodeView(node, room - used[node], sites=sites) for node, room in self.world.rooms.items()
        )
        return membership.NodesSeen(nodes, self.world.now)

    def feed(self, event: m.Event) -> None:
        """Give the loop an event, and judge the run if that ends it."""
        if not self.alive:
            return
        old = self.state
        before = old.copy() if self.world.seed % 20 == 0 else None
        self.loop.deliver(event)
        if before is not None and before != old:
            raise InvariantError("transition changed the state it was given")
        if self.loop.finish is not None:
            self._close(self.loop.finish)

    def rebalance(self, event: membership.MembershipEvent) -> None:
        if not self.alive:
            return
        if isinstance(event, membership.ReplicaGone):
            self.world.happened["replicas lost"] += event.fault
        silent = self.members.silent
        self.members, actions = membership.rebalance(self.members, event, self.world.now)
        self.write()
        if actions or not isinstance(event, membership.NodesSeen):
            self.world.handover = self.handover = self.handover.with_members(self.members).with_state(self.state)
        self._count_workers()
        for action in actions:
            match action:
                case membership.Launch(name, node, others):
                    if name in self.world.replicas or self.members.avoided & {node, *others}:
                        raise InvariantError(f"{name} is started twice, or on a machine that is avoided")
                    self.world.happened["spread replicas"] += len({node, *others}) > 1
                    replica = self.replicas[name] = self.world.replicas[name] = Replica(self, name, (node, *others))
                    self.later(
                        self.world.rng.uniform(self.world.shortest_start, self.world.faults.longest_start), replica.join
                    )
                case membership.Leave(name):
                    self.feed(m.RemoveReplica(name))
                case membership.Cancel(name):
                    self.later(0.0, lambda name=name: self.end(name, "not needed", fault=False))  # type: ignore[misc]
                case membership.Abandon(name, reason):
                    self.world.happened["abandoned"] += 1
                    self.end(name, reason, fault=True)
                case membership.GiveUp(text):
                    self.world.judge(m.Finish("failed", self.state.step, text))
        if self.members.silent != silent:
            self.later(0.0, lambda: self.feed(m.MachinesSilent(self.members.silent)))

    def _count_workers(self) -> None:
        if self.state.settings.pacing is None:
            return
        before = self.workforce.workers
        self.workforce = self.workforce.following(self.members, self.world.now)
        if self.workforce.workers != before:
            self.later(0.0, lambda: self.feed(m.WorkersCounted(self.workforce.workers)))

    def end(self, name: str, reason: str, *, fault: bool) -> None:
        if name in self.replicas:
            self.write()
            self.replicas.pop(name).dead = True
            self.later(0.0, lambda: self.feed(m.ReplicaLost(name, reason)))
            self.rebalance(membership.ReplicaGone(name, reason, fault))

    def crash(self, name: str, longest_notice: float = 1.0, reason: str = "killed") -> None:
        """A replica's process dies, which is noticed later."""
        if name not in self.replicas:
            return
        self.world.happened["crashes"] += 1
        self.replicas[name].dead = True
        if (successor := self.world.coordinator) not in (None, self):
            successor.crash(name, longest_notice, reason)

        def notice() -> None:
            if name in self.replicas:
                self.feed(m.ReplicaLost(name, reason))
                self.end(name, reason, fault=True)

        self.later(self.world.rng.uniform(0, longest_notice), notice)

    def assign(self, name: str, items: tuple[m.Item, ...], commits: bytes, extent: Extent | None) -> None:
        if name in self.replicas:
            self._check_items(name, items)
            replica = self.replicas[name]
            requests = [encode_request(item, commits, extent) for item in items]
            self.world.send(lambda: replica.receive(self, requests))

    def step_committed(self) -> None:
        self.rebalance(membership.StepCommitted())

    def avoid(self, machines: m.Avoid) -> None:
        self.rebalance(machines)

    def restart_joining(self) -> None:
        for name in [name for name, replica in self.replicas.items() if replica.joined is not self]:
            self.end(name, "it replayed commits that are cut away", fault=False)

    def ask_for_reports(self) -> None:
        """Do nothing: simulated replicas have no reports."""

    def inject_faults(self) -> None:
        """Cut the power or kill the process before the loop's next action, if the schedule says so."""
        world = self.world
        world.happened["actions"] += 1
        if not self.alive:
            raise LedgerError("the job has ended")
        due = world.happened["actions"] == world.power_cut_at
        if self.is_current and (due or (world.stormy and world.rng.random() < world.faults.power_cut)):
            raise PowerCutError
        if self.is_current and world.stormy and world.rng.random() < world.faults.killed_in_action:
            raise KilledError

    def _close(self, finish: m.Finish) -> None:
        """Check that the loop had a cause to end, and end the job, unless another coordinator has it."""
        self.write()
        world = self.world
        counters = self.state.counters
        world.happened.update(asdict(counters))
        if (counters.diverged or counters.wrong_slopes or counters.undecided) and not world.wrong:
            raise InvariantError("a healthy replica was released")
        causes = {"failed": counters.failed >= 3 or world.wrong, "stopped": world.faults.stop_every < NEVER}
        if not causes.get(finish.reason, True):
            raise InvariantError(f"the run ends without a cause: {finish.text}")
        if finish.reason in ("done", "stopped", "failed"):
            if finish.step != self.ledger.next_step:
                raise InvariantError(f"the run ends at step {finish.step}, and its ledger at {self.ledger.next_step}")
            if self.loop.unreported is not None:
                raise InvariantError(f"step {self.loop.unreported} is committed, and not reported")
        world.judge(finish)

    def _check_items(self, name: str, items: tuple[m.Item, ...]) -> None:
        """Processes of one replica run in parallel only what takes the same number of forwards."""
        problem = self.world.problem
        first = m.Item(m.Kind.PASS, items[0].step)
        alone = problem.method.estimator == "two_sided_with_curvature" and first in items
        together = {item.kind for item in items} in ({m.Kind.PASS}, {m.Kind.EVAL}) and not alone
        if len({item.step for item in items}) > 1:
            raise InvariantError(f"{name} gets items of several steps: {items}")
        if items[0].kind is m.Kind.PASS:
            together &= len({len(self.state.settings_of(item).committer.passes[item.part]) for item in items}) == 1
        if items[0].kind in self.replicas[name].swept and not m.replica_guest(name):
            self.world.happened["sweeps"] += len(items) > self.replicas[name].width
            items = items[: self.replicas[name].width]
        if m.replica_guest(name):  # it runs them round by round
            together |= self.replicas[name].width == 1 and len({item.kind for item in items}) == 1
            items = items[: self.replicas[name].width]
        if len(set(items)) > self.replicas[name].width or not (len(items) == 1 or together):
            raise InvariantError(f"{name} with {self.replicas[name].width} processes gets {items}")


class Replica:
    """Does what `actors.replica` does: apply the commits it lacks, run the items, answer. Requests wait in line."""

    def __init__(self, coordinator: Process, name: str, nodes: tuple[str, ...], dead: bool = False) -> None:
        self.coordinator = coordinator
        self.world = coordinator.world
        self.name = name
        self.nodes = nodes
        self.speed = self.world.rng.choice([1.0, 1.0, 1.3, 5.0])
        self.width = self.world.rng.choice([1, 1, 2, 4])
        self.guest = m.replica_guest(name)
        if (self.guest or name) in self.world.speeds:
            self.speed = self.world.speeds[self.guest or name]
            self.width = 1
        self.swept = (m.Kind.PASS, m.Kind.EVAL) if self.width == 2 else ()
        self.dead = dead
        self.busy = False
        self.joined: Process | None = None
        self.frozen_until = 0.0
        self.heard_at = 0.0
        self._requests: list[tuple[Process, list[bytes]]] = []

    def claim(self, coordinator: Process, proven: bool) -> None:
        """Finish what earlier coordinators have asked for, then go on with the weights as they are."""
        if self.name not in coordinator.replicas or coordinator.term.epoch < self.coordinator.term.epoch:
            return
        if self.busy and not self.dead:
            coordinator.later(1.0, lambda: self.claim(coordinator, proven))
            return
        self.coordinator = coordinator
        ledger = coordinator.ledger
        if self.dead or (self.joined and (self.step > ledger.next_step or self.head != ledger.hash_before(self.step))):
            coordinator.end(self.name, "it cannot be adopted", fault=True)
        elif self.joined:
            self.world.happened["adopted"] += 1
            self._be_ready(proven)
        else:
            coordinator.later(self.world.rng.uniform(0.0, 30.0), self.join)

    def join(self) -> None:
        """Start from a snapshot whose digest was agreed on, replay the ledger, and be ready."""
        if self.dead or self.joined or self.world.coordinator is not self.coordinator:
            return
        if self.world.now < self.wakes_at:
            self.coordinator.later(self.wakes_at - self.world.now + 1.0, self.join)
            return
        world = self.world
        ledger = self.coordinator.ledger
        snapshot = world.rng.choice(world.usable_snapshots())
        self.step, self.weight, self.head = snapshot
        self.recent = world.recent[snapshot]
        self._apply(ledger.commits(self.step, max(self.step, ledger.next_step - world.rng.randint(0, 2))))
        self._be_ready(proven=False)

    def _be_ready(self, proven: bool) -> None:
        self.joined = coordinator = self.coordinator
        coordinator.rebalance(membership.ReplicaJoined(self.name))
        coordinator.feed(m.ReplicaReady(self.name, self.step, self.width, self.nodes, proven, self.swept))

    @property
    def wakes_at(self) -> float:
        return max([self.frozen_until, *(self.world.silent_until.get(node, 0.0) for node in self.nodes)])

    def freeze(self, seconds: float) -> None:
        self.frozen_until = self.world.now + seconds

    def receive(self, sender: Process, requests: list[bytes]) -> None:
        if sender.term.epoch >= self.coordinator.term.epoch:
            self._requests.append((sender, requests))
            self._work()

    def _work(self) -> None:
        if self.busy or self.dead or not self._requests:
            return
        sender, encoded = self._requests.pop(0)
        self.busy = True
        requests = [decode_request(data) for data in encoded]
        item, records = requests[0]
        if self.guest and item.step > self.step:
            records = self._read_ledger(item.step, head=records[-32:])
        self._apply(missing_commits(records, self.step, self.head))
        outcomes = [self._run(each, extent_of(encoded[0])) for each, _ in requests]
        # What keeps one process from its item keeps the others waiting, and is reported once.
        sent = [each for each in outcomes if not isinstance(each, m.Reply)][:1] or outcomes
        answers = [(each.item, encode_reply(each)) for each in sent]
        if item.kind is m.Kind.SNAPSHOT and isinstance(outcomes[0], m.Reply):
            self.world.snapshots.append((self.step, self.weight, self.head))
            self.world.recent[self.world.snapshots[-1]] = self.recent
        spread = 10.0 * self.world.spread
        seconds = self.world.rng.uniform(10.0 - spread, 10.0 + spread) * (0.01 if item.kind is m.Kind.DIGEST else 1.0)
        seconds *= self.speed * math.ceil(len(requests) / self.width)
        way = 0.0
        if self.guest:
            self.world.happened["assignments of guests"] += 1
            self.world.happened["shares of several rounds"] += len(requests) > self.width
            way = self.world.faults.round_trip * self.world.rng.uniform(0.7, 1.3)
        self.world.at(self.world.now + seconds, lambda: self._answer(sender, answers, extent_of(encoded[0]), way))

    def _read_ledger(self, stop: int, head: bytes) -> bytes:
        """Return the commits that a guest lacks, or none if the ledger no longer ends that way."""
        stored = self.world.disk.durable
        end = stored.find(head)
        start = stored.find(self.head)
        return stored[start + 32 : end + 32] if 0 <= start < end else b""

    def _run(self, item: m.Item, extent: Extent | None) -> m.Reply | m.Failed:
        needed = item.needed_step(self.world.problem.settings.delay)
        if not needed <= self.step <= item.step:
            return m.Failed(self.name, item, f"the replica is at step {self.step}")
        if self.world.stormy and self.world.rng.random() < self.world.faults.item_fails:
            return m.Failed(self.name, item, "RuntimeError: it broke")
        payload = self.world.problem.run(self.recent[needed], item, extent)
        lies_from = min(self.world.liars.get(who, NEVER) for who in (self.name, *self.nodes))
        if isinstance(payload, m.PassResult) and item.step >= lies_from:
            self.world.wrong = True
            payload = replace(payload, slopes=tuple(max(-slope, -127) for slope in payload.slopes))
        is_malformed = self.world.stormy and self.world.rng.random() < self.world.faults.reply_malformed
        if isinstance(payload, m.PassResult) and is_malformed:
            self.world.happened["malformed replies"] += 1
            payload = replace(payload, slopes=payload.slopes[1:])
        return m.Reply(self.name, item, payload)

    def _answer(self, sender: Process, answers: list[tuple[m.Item, bytes]], extent: Extent | None, way: float) -> None:
        """Send the replies, which take `way` seconds more than other messages, and go on with the next request."""
        if self.dead:
            return
        if self.world.now < self.wakes_at:
            self.world.at(self.wakes_at, lambda: self._answer(sender, answers, extent, way))
            return
        self.busy = False
        self.heard_at = max(self.heard_at + 1e-6, self.world.now + way)  # a guest's answers keep their order
        way = way and self.heard_at - self.world.now
        for item, data in answers:
            event = decode_reply(self.name, item, data)
            event = replace(event, extent=extent) if isinstance(event, m.Reply) else event
            self.world.send(lambda event=event: sender.when_awake(lambda: sender.feed(event)), way)
            has_run = item.needed_step(self.world.problem.settings.delay) <= self.step <= item.step
            if isinstance(event, m.Failed) and self.width > 1 and has_run:
                sender.crash(self.name, reason=event.reason)
        self._work()

    def _apply(self, commits: Iterable[Commit]) -> None:
        world = self.world
        expected = self.world.expected
        for commit in commits:
            self.weight = apply(self.weight, commit)
            self.head = commit.hash
            self.step = self.step + 1
            if world.corrupt.get(self.name) == self.step:
                del world.corrupt[self.name]
                self.weight = -self.weight
                world.wrong = True
            kept = range(self.step - world.problem.settings.delay, self.step)
            self.recent = {step: self.recent[step] for step in kept if step >= 0} | {self.step: self.weight}
            if world.wrong:
                continue
            if self.weight != expected.weights[self.step]:
                raise InvariantError(f"{self.name} has other weights after {self.step} steps than the undisturbed run")
            if len(world.disk.durable) < expected.ends[self.step]:
                raise InvariantError(f"{self.name} applies a commit that a power cut would lose")
