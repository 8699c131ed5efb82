"""One schedule: coordinators, replicas, machines, a network and a disk, in one thread on virtual time.

The coordinator, its fleet, the handshake, the health checks, the requests to the autoscaler, the journal and the ledger
are the real ones; `seams` lists what is not. This module plays the supervisor, and a user who resumes a run that has
ended early. Everything random comes from a seed, so a schedule can be repeated. It must meet the `requirements`.
"""

from __future__ import annotations

import json
import random
import re
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from actors.membership.roster import machine_of
from actors.protocol import messages as m
from actors.protocol.settings import Settings
from actors.protocol.state import State
from tests.support.simulation.clock import NEVER, Clock
from tests.support.simulation.cluster import COMPUTING, INBOUND, OUTBOUND, PEERS, Cluster, Machine
from tests.support.simulation.disk import Disk
from tests.support.simulation.faults import CALM_AFTER, Faults, draw, plan
from tests.support.simulation.model import START, Problem, Undisturbed, digest, spsa, undisturbed
from tests.support.simulation.process import Process
from tests.support.simulation.replica import Replica, Snapshot
from tests.support.simulation.requirements import InvariantError, Progress, RightResult, Throughput, Work
from tests.support.simulation.seams import simulated
from zoray.ledger.commits import Commit
from zoray.run.folder import table_name
from zoray.step.records import Kind

PASS_SECONDS = 10.0
LATEST_END = 300_000.0
"""Seconds by which a run must end. The longest, on a single replica of the slowest kind, takes about 235,000."""

_ALERT_SECONDS = 2.0
_ALERT_SLACK = 0.25
"""After a change of the machines, timers keep the pace of the health checks for a while, since those count rounds."""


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
    if seed % 8 == 7:  # it is found in its first step, so there is nothing to rewind
        settings = replace(settings, check_share=1.0)
        liars = dict.fromkeys(liars, 0)
    return Simulation(seed, Problem(settings), faults, liars=liars)


class Simulation(Clock):
    """One schedule.

    Args:
        problem, faults: Drawn from the seed by default.
        corrupt: Replicas whose weights change by themselves, and at which step.
        liars: Replicas, machines or GPUs that negate their slopes from a step on.
        disk_fault: The system call of the first coordinator that fails, and how (see `Disk`).
        power_cut: The action of the coordinators before which the power fails.

    Attributes:
        happened: How often which fault occurred.
        story, warnings, times: The faults and the run's log; its warnings, with their times; the time of each commit.
        ends: How each job ended.
        speeds: Factor on the times of some replicas. The others draw theirs.
        hangs: The phase in which each of some replicas will hang.
        bad_rows: The defect that each of some passes brings out on every replica.
        splits_passes: Whether the user has set `memory.max_tokens`, so that long passes fit everywhere.
        tick: Seconds by which the coordinator's timers may be late (see `VirtualLoop`). With 0, they are exact.
        reviews_rarely: Whether the state machine reviews as rarely as with 16 times the replicas.
        latency: Seconds that each message in the cluster takes at least.
        spread: Share by which the time of a pass varies.
        before_action: Function that is called before a coordinator carries out an action.
        shows_progress: Whether replicas say that they advance. In a user's code that sleeps, they would not.
        platform: That of all replicas in Ray.
        lie_factor: The factor on a liar's slopes, or 0 if it negates them.
        is_exact: Whether no warning and no limit of the checks excuses a wrong ledger.
        failed_on: The machines of each replica on which this job has met a defect or an error.
        wrong: Whether any replica has had wrong numbers.
        replicas, named: The replicas that hold room in Ray, and all that this job has had, with those of guests.
        compacts, floor: Whether coordinators drop old commits, and up to which step they have.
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
        super().__init__()
        self.seed = seed
        self.rng = random.Random(seed)
        drawn = draw(self.rng)
        self.problem = problem or drawn[0]
        self.faults = faults or drawn[1]
        self.corrupt = dict(corrupt or {})
        self.liars = dict(liars or {})
        self.disk_fault = disk_fault
        self.power_cut_at = power_cut
        self.speeds: dict[str, float] = {}
        self.hangs: dict[str, str] = {}
        self.bad_rows: dict[m.Item, str] = {}
        self.splits_passes = False
        self.tick = 10.0
        self.spread = 0.5 if faults else self.rng.choice([0.02, 0.5])
        self.pass_seconds = PASS_SECONDS
        self.reviews_rarely = False
        self.latency = 0.0
        self.shortest_start = 5.0
        self.compacts = False
        self.shows_progress = True
        self.platform = "like"
        self.lie_factor = 0.0
        self.is_exact = not self.faults.has_wrong_numbers
        self.before_action: Callable[[Process, m.Action], object] = lambda process, action: None

        self.cluster = Cluster(self)
        self.disk = Disk(self.rng, fsync_works=self.fsync_works)
        self.files: dict[str, bytes] = {}
        self.snapshots = [Snapshot(0, START, b"", {0: START})]
        self.floor = 0
        self.job = 1
        self.epoch = 0
        self.claim = b""
        self.coordinator: Process | None = None
        self.replicas: dict[str, Replica] = {}
        self.named: dict[str, Replica] = {}
        self.guests: dict[int, Replica] = {}
        self._processes: list[Process] = []
        self._alert_until = 0.0

        self.expected = self.expect()
        self.result = RightResult(self)
        self.progress = Progress(self)
        self.work = Work(self)
        self.throughput = Throughput(self)
        self.happened: Counter[str] = Counter()
        self.story: list[tuple[float, str]] = []
        self.warnings: list[tuple[float, str]] = []
        self.times: list[float] = []
        self.ends: list[m.Finish] = []
        self.acknowledged = 0
        self.wrong = False
        self.failed_on: set[tuple[str, ...]] = set()
        self.finished = False
        self._of_job: Counter[str] = Counter()
        self._failure: InvariantError | None = None

    def run(self, until: float | None = None) -> Simulation:
        """Play the schedule to the run's end, or to some time.

        Raises:
            InvariantError: It does not meet the requirements. Its note has the story.
        """
        plan(self)
        self.at(0.0, self._start_coordinator)
        self.at(0.0, self.progress.watch)
        self.at(CALM_AFTER, lambda: setattr(self.disk, "fault_in", None))
        with simulated(self):
            try:
                while not self.finished and self.advance(until or LATEST_END):
                    pass
            finally:
                for process in self._processes:
                    process.is_dead = True
                    process.unwind()
        if not self.finished and until is None:
            self.fail(f"no end: still at step {self.acknowledged}")
        if until is None:
            self.work.check()
            self.throughput.check()
        if self._failure is not None:
            self._failure.add_note(self.told())
            raise self._failure
        return self

    # What a kind of schedule may change.

    def expect(self) -> Undisturbed:
        return undisturbed(self.problem)

    def before_append(self, commit: Commit) -> None:
        """Do nothing: what is expected does not depend on the commits."""

    def item_seconds(self, item: m.Item) -> float:
        return self.pass_seconds * (0.01 if item.kind is Kind.DIGEST else 1.0)

    def is_long(self, item: m.Item) -> bool:
        """Return whether a pass fits only on large machines."""
        return not self.splits_passes and random.Random(f"{self.seed}/{item}").random() < self.faults.long_pass

    # What there is.

    @property
    def stormy(self) -> bool:
        return self.now < CALM_AFTER

    def coordinators(self) -> list[Process]:
        return [self.coordinator] if self.coordinator else []

    def alive(self) -> list[Replica]:
        return [replica for replica in (*self.replicas.values(), *self.guests.values()) if not replica.dead]

    def replicas_on(self, machine: Machine) -> list[Replica]:
        return [replica for replica in self.replicas.values() if machine.name in replica.nodes]

    def usable_snapshots(self) -> list[Snapshot]:
        rows = map(json.loads, self.files.get(table_name("digests"), b"").splitlines())
        agreed = {0: digest(START)} | {row["step"]: int(row["digest"], 16) for row in rows}
        kept = (one for one in self.snapshots if one.step >= self.floor and one.head in self.disk.durable)
        return [snapshot for snapshot in kept if agreed.get(snapshot.step) == digest(snapshot.weight)]

    def slack(self) -> float:
        """Return how late timers may be now. While the run stands still, that grows to six ticks."""
        if self.now < self._alert_until:
            return min(self.tick, _ALERT_SLACK)
        standstill = self.now - self.story[-1][0]
        return max(self.tick, min(standstill / 10, 6 * self.tick, 60.0))

    # The record.

    def tell(self, text: str) -> None:
        self.story.append((self.now, text))

    def told(self) -> str:
        return "\n".join([repr(self.faults), *(f"{at:9.2f}  {text}" for at, text in self.story)])

    def log(self, text: str, is_warning: bool) -> None:
        self.tell(f"{'WARNING' if is_warning else 'log'}: {text}")
        if is_warning:
            self.warnings.append((self.now, text))

    def committed(self, state: State) -> None:
        self.tell(f"step {state.step} is committed")
        self.acknowledged = state.step + 1
        self.times[state.step :] = [self.now]
        self.work.needed += len(state.settings.committer.passes)
        self.throughput.note_commit(state)
        self.progress.restart()

    def fail(self, text: str, cause: BaseException | None = None) -> None:
        """End the schedule. Nothing is raised here, where Zoray's own code could catch it."""
        if self._failure is None:
            self._failure = InvariantError(f"seed {self.seed}, at {self.now:.2f} s: {text}")
            self._failure.__cause__ = cause
            self._failure.add_note("".join(traceback.format_stack(limit=6)[:-1]))
        self.finished = True

    # Faults.

    def fault(self, kind: str, details: str = "", lasting: float = 0.0) -> None:
        """Note a fault, which lasts some seconds."""
        self.tell(f"FAULT {kind}: {details}" + (f", for {lasting:.0f} s" if lasting else ""))
        self.symptom(kind)
        self.progress.restart(lasting)
        self.throughput.disturb(lasting)

    def symptom(self, kind: str) -> None:
        """Note an effect of a fault. It explains repeated work, but gives the run no more time."""
        self.happened[kind] += 1
        self._of_job[kind] += 1
        self.work.faults += 1
        self.throughput.disturb()

    def strikes(self, probability: float, kind: str = "", details: str = "") -> bool:
        has_struck = bool(probability) and self.stormy and self.rng.random() < probability
        if has_struck and kind:
            self.fault(kind, details)
        return has_struck

    def every(self, mean: float, fault: Callable, victims: Callable[[], Sequence]) -> None:
        """Let a fault strike one of its possible victims at random times."""
        when = self.rng.expovariate(1 / mean)
        while when < CALM_AFTER and mean < NEVER:
            self.at(when, lambda: victims() and fault(self.rng.choice(victims())))
            when += self.rng.expovariate(1 / mean)

    def silence(self, node: str, seconds: float = NEVER, freezes: bool = True) -> None:
        """Cut a machine off for a while, or for good. Unless it freezes, its processes go on."""
        functions = (INBOUND, OUTBOUND, COMPUTING if freezes else PEERS)
        self.cluster.interrupt(self.cluster.machines[node], seconds, "silences", *functions)

    def machines_changed(self) -> None:
        self._alert_until = self.now + _ALERT_SECONDS
        self.unblock()
        if self.coordinator is not None:
            self.coordinator.set_alarm()

    def take_over(self, frozen_for: float) -> None:
        """The coordinator dies, or wakes up after some seconds. The replicas live on, and another one starts."""
        self.fault("lost coordinators", "killed" if frozen_for == NEVER else f"frozen for {frozen_for:.0f} s")
        self.happened["takeovers while computing"] += self.coordinator.is_computing
        if frozen_for == NEVER:
            self.coordinator.kill()
        else:
            self.coordinator.frozen_until = self.now + frozen_for
        self.coordinator = None
        self.claim = b""
        self.after(self.rng.uniform(0.1, 10.0), self._start_coordinator)

    def cut_power(self) -> None:
        self.fault("power cuts")
        self.disk.power_cut()
        self._end_job()

    # The supervisor and the user.

    def judge(self, finish: m.Finish) -> None:
        """Check that a coordinator was right to end the run, and resume it unless it is complete."""
        if finish.reason == "numerics" and "clearly worse" in finish.text:
            finish = replace(finish, reason="done")  # some simulated problems diverge, also without a fault
        self.happened[f"finished: {finish.reason}"] += 1
        self.tell(f"the job ends as {finish.reason}: {finish.text}")
        self.ends.append(finish)
        is_complete = finish.reason == "done" or finish.step == len(self.expected.weights) - 1
        if finish.reason == self.expected.reason and is_complete:
            self.result.check(finish)
            self.finished = True
        elif self._of_job["passes that do not fit"] and finish.reason == "failed":
            self.splits_passes = True
        elif not self._has_cause(finish):
            what = f"the run ends as {finish.reason} without a cause: {finish.text}"
            if finish.reason != "failed" or not self.progress.remove_bad_machines():
                self.fail(what)
        elif finish.reason == "numerics":
            # No guest takes such a run over. Users start `zoray resume`, with a replica, and `zoray join` anew.
            self.faults = replace(self.faults, replicas=self.faults.replicas or 1)
            for replica in self.guests.values():
                replica.die()
            self._repair_named_devices(finish.text)
        self.progress.restart()
        self._end_job()

    def _repair_named_devices(self, text: str) -> None:
        """Do what a user must do if the run's error names the devices of a dispute: replace the faulty one."""
        named = re.findall(r" on (.+?)(?= and | disagree)", text.partition(" on the ")[0])
        for device in (device for devices in named for device in devices.split(", ")):
            for liar in {device, machine_of(device)} & self.liars.keys():
                self.happened["runs ended by a dispute"] += 1
                del self.liars[liar]

    def _has_cause(self, finish: m.Finish) -> bool:
        faults = self._of_job
        if finish.reason == "failed":
            losses = ("crashes", "connections reset", "machines dropped", "malformed replies", "items that fail")
            return sum(faults[kind] for kind in losses) >= 3
        causes = {"stopped": faults["stops"], "storage": faults["faults of the ledger's disk"], "numerics": self.wrong}
        return bool(causes.get(finish.reason))

    def _start_coordinator(self) -> None:
        if self.disk_fault is not None:
            self.disk.fault_in, self.disk.fault = self.disk_fault
            self.disk_fault = None
        elif self.strikes(self.faults.disk_fault):
            self.disk.fault_in = self.rng.randint(1, 40)
            self.disk.fault = self.rng.choice(["cut", "torn", "full"])
        self.epoch += 1
        guest = "" if self.faults.replicas else self.faults.guests[0]
        self.claim = json.dumps({"job": f"job{self.job}", "epoch": self.epoch, "guest": guest}).encode()
        self.tell(f"coordinator {self.epoch} of job {self.job} starts")
        self.coordinator = Process(self)
        self._processes.append(self.coordinator)
        self._alert_until = self.now + 2 * _ALERT_SLACK

    def _end_job(self) -> None:
        """End the job's processes. Those of guests live on."""
        for process in self._processes:
            if not process.is_dead:
                process.kill()
        for replica in self.replicas.values():
            replica.dead = True
        self.replicas = {}
        self.named = {}
        self.coordinator = None
        self.disk.fault_in = None
        self._of_job.clear()
        self.failed_on.clear()
        self.job += 1
        self.epoch = 0
        self.after(self.rng.uniform(1.0, 50.0), self._start_coordinator)
