"""A replica of the model with one weight. Each of its processes is a real `ReplicaServer`, with a queue as in Ray."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from ray.exceptions import ActorDiedError, ActorUnavailableError

from actors.cluster.server import _WITHOUT_COLLECTIVES, ReplicaServer
from actors.membership.names import replica_guest
from actors.protocol import messages as m
from actors.protocol.wire import decode_request, encode_replies, encode_reply, extent_of, items_of, missing_commits
from actors.transport import records
from actors.transport.link import ORPHAN_TIMEOUT, OutOfOrder
from tests.support.simulation.clock import NEVER
from tests.support.simulation.cluster import COMPUTING, OUTBOUND, PEERS, Machine
from tests.support.simulation.identity import handshake_reply
from tests.support.simulation.model import START, apply, digest
from zoray.errors import ResourceError
from zoray.ledger.commits import Commit
from zoray.schema.plan import Extent
from zoray.step.records import NO_SLOPE, Kind

if TYPE_CHECKING:
    from tests.support.simulation.simulator import Simulation

JOINING = ("claim", "load", "make_trainable_file", "handshake", "join", "position", "catch_up")
PHASES = (*JOINING, "pass", "eval", "snapshot", "digest", "report")

DEFECTS = ("dies in claim", "dies in load", "raises in load", "dies in pass", "raises in pass", "hangs in pass")

_METHODS = {kind.__name__.encode(): kind.method for kind in records.Request.__subclasses__()}


class Snapshot(NamedTuple):
    """`recent` has the weights of the last steps, for a delay."""

    step: int
    weight: float
    head: bytes
    recent: dict[int, float]
    is_corrupt: bool = False


@dataclass
class Call:
    """A request in a process's queue, and the function that takes its reply. It is the `sent`-th with work."""

    epoch: int
    request: bytes
    reply: Callable[[bytes | OutOfOrder], object]
    number: int = 0
    after: int = 0
    sent: int = 0

    @cached_property
    def items(self) -> list[m.Item]:
        return [] if records.is_record(self.request) else items_of(self.request)

    @cached_property
    def phase(self) -> str:
        return self.items[0].kind.name.lower() if self.items else _METHODS[self.request[5:].split(b'"', 2)[1]]


class Shard(ReplicaServer):
    """One process.

    Attributes:
        under_way: The replies for which coordinators wait.
        gpu: Number of its GPU, if it has one.
    """

    def __init__(self, group: Replica, machine: Machine) -> None:
        self.group = group
        self.machine = machine
        self.gpu: int | None = None
        self.queue: deque[Call] = deque()
        self.under_way: list[asyncio.Future] = []
        self._served: set[tuple[int, int]] = set()
        self.end()

    def is_collective(self, call: Call) -> bool:
        """Return whether a call takes time, and needs the other shards."""
        is_immediate = call.phase == "claim" or call.phase in _WITHOUT_COLLECTIVES or call.phase in self._results
        is_repeated = call.number and (call.epoch, call.number) in self._served
        is_early = call.after and (call.epoch, call.after) not in self._served
        return call.epoch >= self._epoch and not (is_immediate or is_repeated or is_early)

    def serve_next(self) -> None:
        call = self.queue.popleft()
        calls = self._calls
        try:
            reply = self.serve(call.epoch, call.request, call.number, call.after)
        except OutOfOrder as error:
            self.group.world.happened["requests out of order"] += 1
            reply = error
        if call.number and self._calls > calls:
            if (call.epoch, call.number) in self._served:
                self.group.world.fail(f"{self.group.name} computes a repeated request again")
            self._served.add((call.epoch, call.number))
        call.reply(reply)

    def fail_calls(self, error: Exception, seconds: float = 0.0) -> None:
        """Let the calls under way raise an error after a while. Those that have arrived still run."""
        failing = self.under_way
        self.under_way = []
        self.group.world.after(seconds, lambda: [call.set_exception(error) for call in failing if not call.done()])

    @property
    def defects(self) -> tuple[str, str]:
        return self.machine.defect, self.machine.gpu_defects.get(self.gpu, "")

    def gpu_names(self):
        return [f"gpu{self.gpu}"]

    gpus = gpu_names

    def share_gpus(self, gpus):
        pass

    def examples_of(self, step, part, extent):
        return [100 * step + part]

    def missing_files(self, paths):
        return []

    def open_rendezvous(self):
        return self.machine.name

    def load(self, name, config, *_):
        self.config = config
        if "raises in load" in self.defects and self.group.shows_defect("raises in load"):
            raise ResourceError("no GPU is usable")

    def make_trainable_file(self):
        return b""

    def handshake(self, *_):
        reply = handshake_reply(self.config, self.machine.name, self.group.swept)
        platform = self.group.world.platform + " small" * self.group.is_small
        return replace(reply, platform=platform, runs_jointly=self.group.stages > 1)

    def join(self, header, genesis, agreed, floor):
        self._genesis = genesis
        self.group.restore(genesis, agreed)
        return records.JoinReply(self.group.step, ())

    def go_back(self, agreed, floor):
        self.group.world.happened["replicas that go back"] += 1
        self.group.restore(self._genesis, agreed)
        return True

    def position(self):
        return records.Position(self.group.step, self.group.head)

    def catch_up(self, commits):
        self.group._apply(list(missing_commits(commits, self.group.step, self.group.head)))
        return self.group.step

    def work(self, request):
        self.catch_up(decode_request(request)[1])
        outcomes = [self.group._run(item, extent_of(request)) for item in items_of(request)]
        failures = [outcome for outcome in outcomes if isinstance(outcome, m.Failed)]
        return encode_reply(failures[0]) if failures else encode_replies(outcomes)

    def report(self):
        return records.ProcessReport({}, None, ())


class Replica:
    """The processes that hold one copy of the weight. They serve their queues in order, and most requests together.

    Attributes:
        hangs_in: The phase in which it will hang for good.
        is_corrupt, gives_nan: Whether its trained weight has changed by itself, and whether a frozen one is NaN.
        spoiled: The passes to which it has given a wrong result.
    """

    def __init__(self, world: Simulation, name: str, machines: Sequence[Machine]) -> None:
        self.world = world
        self.name = name
        self.guest = replica_guest(name)
        self.nodes = tuple(machine.name for machine in machines)
        self.shards = [Shard(self, machine) for machine in machines]
        for machine in set(machines) if world.faults.gpus and not self.guest else ():
            own = (shard for shard in self.shards if shard.machine is machine)
            for shard, gpu in zip(own, world.cluster.free_gpus(machine), strict=False):
                shard.gpu = gpu
        self.is_small = not set(self.nodes).isdisjoint(world.faults.small)
        self.speed = world.speeds.get(self.guest or name) or world.rng.choice(world.faults.speeds)
        self.stages = len(machines) if world.faults.memory == "pipeline" and not self.guest else 1
        sweeps = (len(machines) == 2 or self.stages > 1) and not world.faults.backprops
        self.swept = (Kind.PASS, Kind.EVAL) if sweeps else ()
        self.dead = False
        self.is_busy = False
        self.is_hung = False
        self.hangs_in = world.hangs.pop(name, "")
        self.frozen_until = 0.0
        self.is_corrupt = False
        self.gives_nan = False
        self.spoiled: set[m.Item] = set()
        self._idle_since = world.now
        self._beats = 0
        if world.rng.random() < world.faults.hangs:
            self.hangs_in = world.rng.choice(PHASES)
        if not self.guest:
            self._end_as_orphan()

    @property
    def lies_from(self) -> float:
        devices = (shard.machine.device(shard.gpu) for shard in self.shards)
        return min(self.world.liars.get(who, NEVER) for who in (self.name, *self.nodes, *devices))

    def freeze(self, seconds: float) -> None:
        self.world.fault("freezes", self.name, seconds)
        self.frozen_until = max(self.frozen_until, self.world.now + seconds)
        self.world.at(self.frozen_until, self.world.unblock)

    def crash(self, notice: float = 0.0) -> None:
        self.world.fault("crashes", self.name)
        self.die(notice)

    def die(self, notice: float = 0.0) -> None:
        """End the processes. Their callers hear of it after `notice` seconds."""
        self.world.progress.note_end(self)
        self.dead = True
        for shard in self.shards:
            self.report_death(shard, notice)

    def report_death(self, shard: Shard, notice: float = 0.0) -> None:
        machine = shard.machine
        self.world.once(
            lambda: not (machine.is_listed and machine.stopped[OUTBOUND]),
            lambda: shard.fail_calls(ActorDiedError(), notice + 0.01),
        )

    def reset_connections(self, machine: Machine) -> None:
        for shard in self.shards:
            if shard.machine is machine:
                shard.fail_calls(ActorUnavailableError("Connection reset by peer", None), 1.0)

    def pulse(self, shard: Shard) -> records.Pulse | None:
        """Return what a process's watchdog has published."""
        if self.dead or not shard.queue or not self._is_awake() or shard.machine.silent_since is not None:
            return None
        if self.is_busy and not self.is_hung and self._is_together() and self.world.shows_progress:
            self._beats += 1
        return records.Pulse(shard.queue[0].phase, self._beats, "model.py:1 in forward")

    def receive(self, shard: Shard, call: Call) -> None:
        shard.queue.append(call)
        self.world.once(self._is_awake, self._serve)

    def shows_defect(self, defect: str) -> bool:
        queued = (item for shard in self.shards if shard.queue for item in shard.queue[0].items)
        has_bad_row = any(self.world.bad_rows.get(item) == defect for item in queued)
        if not (has_bad_row or any(defect in shard.defects for shard in self.shards)):
            return False
        self.world.failed_on.add(self.nodes)
        self.world.symptom(f"defect: {defect}")
        return True

    def restore(self, genesis: bytes, agreed: dict[int, tuple[str, bytes]]) -> None:
        """Load the newest snapshot on whose digest replicas have agreed."""
        usable = (
            one for one in self.world.snapshots if agreed.get(one.step) == (f"{digest(one.weight):016x}", one.head)
        )
        newest = max(usable, key=lambda one: one.step, default=Snapshot(0, START, genesis, {0: START}))
        self.step, self.weight, self.head, self.recent, self.is_corrupt = newest

    def _is_awake(self) -> bool:
        return self.frozen_until <= self.world.now and not any(one.machine.stopped[COMPUTING] for one in self.shards)

    def _is_together(self) -> bool:
        is_apart = len(set(self.nodes)) > 1 and any(shard.machine.stopped[PEERS] for shard in self.shards)
        return self._is_awake() and not is_apart

    def _serve(self) -> None:
        if self.is_busy or self.dead:
            return
        self._idle_since = self.world.now
        for shard in self.shards:
            while shard.queue and not shard.is_collective(shard.queue[0]):
                if not self._survives(shard.queue[0].phase):
                    return
                shard.serve_next()
        calls = [shard.queue[0] for shard in self.shards if shard.queue]
        is_in_step = len(calls) == len(self.shards) and len({call.phase for call in calls}) == 1
        if is_in_step and self._survives(calls[0].phase):
            self.is_busy = True
            if len({(call.epoch, call.sent) for call in calls if call.items}) > 1:
                self.world.fail(f"the shards of {self.name} run different requests together")
            seconds = self._seconds(calls[0].phase, max((call.items for call in calls), key=len))
            self.world.work.computes({item for call in calls for item in call.items})
            self.world.after(seconds, lambda: self.world.once(self._is_together, self._finish))

    def _finish(self) -> None:
        if not self.dead:
            for shard in self.shards:
                shard.serve_next()
            self.is_busy = False
            self._serve()

    def _survives(self, phase: str) -> bool:
        if phase == self.hangs_in and self.world.stormy:
            self.world.fault(f"hangs in {phase}", self.name)
            self.is_busy = self.is_hung = True
        elif self.shows_defect(f"hangs in {phase}"):
            self.is_busy = self.is_hung = True
        elif self.shows_defect(f"dies in {phase}"):
            self.die(1.0)
        return not (self.is_hung or self.dead)

    def _seconds(self, phase: str, items: list[m.Item]) -> float:
        world = self.world
        if not items:
            return world.rng.uniform(world.shortest_start, world.faults.longest_start) if phase == "load" else 0.0
        machines = (shard.machine for shard in self.shards)
        slowness = max(machine.slowness if world.now < machine.slow_until else 1.0 for machine in machines)
        seconds = world.item_seconds(items[0]) * world.rng.uniform(1 - world.spread, 1 + world.spread)
        seconds *= self.speed * slowness
        world.progress.longest_item = max(world.progress.longest_item, seconds)
        return seconds * self._in_turn(items[0].kind, len(items))

    def _in_turn(self, kind: Kind, count: int) -> float:
        """Return how long a process takes for a number of items, in times of one. A pipeline overlaps a sweep's."""
        return (count + self.stages - 1) / self.stages if kind in self.swept else count

    def seconds_for(self, passes: int) -> float:
        """Return the mean time that it needs for a number of passes, on healthy machines."""
        rounds = math.ceil(passes * self.stages / len(self.shards))
        return self.world.item_seconds(m.Item(Kind.PASS, 0)) * self.speed * self._in_turn(Kind.PASS, rounds)

    def _end_as_orphan(self) -> None:
        world = self.world
        if self.dead:
            return
        if any(shard.queue for shard in self.shards) or not self._is_awake():
            self._idle_since = world.now
        if world.now < self._idle_since + ORPHAN_TIMEOUT:
            world.at(self._idle_since + ORPHAN_TIMEOUT, self._end_as_orphan)
        else:
            world.tell(f"{self.name} ends as an orphan")
            self.die()

    def _run(self, item: m.Item, extent: Extent | None) -> m.Reply | m.Failed:
        world = self.world
        needed = item.needed_step(world.problem.settings.delay)
        if not needed <= self.step <= item.step:
            return m.Failed(self.name, item, f"the replica is at step {self.step}")
        if world.strikes(world.faults.item_fails, "items that fail", self.name):
            world.failed_on.add(self.nodes)
            return m.Failed(self.name, item, "RuntimeError: it broke")
        if item.kind is Kind.PASS:
            return self._run_pass(self.recent[needed], item, extent)
        if item.kind is Kind.SNAPSHOT:
            if any(world.now < shard.machine.full_until for shard in self.shards):
                world.symptom("snapshots without room")
                return m.Failed(self.name, item, "OSError: [Errno 28] No space left on device")
            snapshot = Snapshot(self.step, self.weight, self.head, self.recent, self.is_corrupt)
            if snapshot not in world.snapshots:
                world.snapshots.append(snapshot)
        return m.Reply(self.name, item, world.problem.run(self.recent[needed], item, extent))

    def _run_pass(self, weight: float, item: m.Item, extent: Extent | None) -> m.Reply | m.Failed:
        world = self.world
        if self.shows_defect("raises in pass") or world.bad_rows.get(item) == "raises in pass":
            return m.Failed(self.name, item, "RuntimeError: CUBLAS_STATUS_EXECUTION_FAILED")
        if self.is_small and world.is_long(item):
            world.symptom("passes that do not fit")
            return m.Failed(self.name, item, "an example does not fit into memory", lacks_resources=True)
        self.gives_nan |= self.shows_defect("gives NaN")
        result = world.problem.run(math.nan if self.gives_nan else weight, item, extent)
        if world.problem.settings.is_repeatable and NO_SLOPE in result.slopes:
            world.symptom("passes that are not finite")
        lies = item.step >= self.lies_from and math.isfinite(result.loss)
        if lies and world.lie_factor:
            result = replace(result, scale=result.scale * world.lie_factor)
        elif lies:
            result = replace(result, slopes=tuple(slope if slope == -128 else -slope for slope in result.slopes))
        if lies or self.gives_nan or self.is_corrupt:
            world.wrong = True
            world.symptom("wrong results")
            self.spoiled.add(item)
        if world.strikes(world.faults.reply_malformed, "malformed replies", self.name):
            result = replace(result, slopes=result.slopes[1:])
        return m.Reply(self.name, item, result)

    def _apply(self, commits: Iterable[Commit]) -> None:
        world = self.world
        for commit in commits:
            self.weight = apply(self.weight, commit)
            self.head = commit.hash
            self.step += 1
            if world.corrupt.get(self.name) == self.step:
                del world.corrupt[self.name]
                world.fault("flipped weights", f"{self.name} at step {self.step}")
                self.weight *= -world.rng.uniform(0.5, 1.0)  # no two flips are alike
                self.is_corrupt = world.wrong = True
            kept = range(self.step - world.problem.settings.delay, self.step)
            self.recent = {step: self.recent[step] for step in kept if step >= 0} | {self.step: self.weight}
            if world.wrong:
                continue
            if self.weight != world.expected.weights[self.step]:
                world.fail(f"{self.name} has other weights after {self.step} steps than the undisturbed run")
            if len(world.disk.durable) < world.expected.ends[self.step]:
                world.fail(f"{self.name} applies a commit that a power cut would lose")
