"""What goes wrong in a schedule. `draw` decides on each kind of fault independently, and `plan` on their times."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

from actors.protocol.settings import Settings
from tests.support.simulation.clock import NEVER
from tests.support.simulation.cluster import INBOUND, OUTBOUND, PEERS, Machine
from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.replica import DEFECTS, Replica
from zoray.spsa.methods import METHODS

if TYPE_CHECKING:
    from tests.support.simulation.simulator import Simulation

CALM_AFTER = 600.0
"""Seconds after which no new fault begins. A pass takes about 10."""


@dataclass(frozen=True)
class Faults:
    """A cluster and its faults."""

    replicas: int = 4
    shards: int = 1
    machines: str = "abc"  # one for each letter
    slots: int = 4  # processes that fit on a machine
    max_machines: int = 0  # up to which an autoscaler adds machines
    guests: tuple[str, ...] = ()
    speeds: tuple[float, ...] = (1.0, 1.0, 1.3, 5.0)  # each replica draws a factor on its times
    memory: str = "zero3"  # of a replica with several shards, or "pipeline"
    backprops: bool = False  # so that no passes share a sweep
    gpus: int = 0  # of a process. With 1, each slot is a GPU, and some defects are those of one GPU
    small: str = ""  # the machines that lack the memory for a long pass

    # The most seconds that something takes.
    delay: float = 0.01  # a message
    round_trip: float = 1.0  # of a guest, on average
    longest_start: float = 60.0
    computing: float = 0.0  # the coordinator's sum
    storing: float = 0.0  # a call to the store

    # Probabilities.
    connection_reset: float = 0.0  # for a message
    item_fails: float = 0.0
    long_pass: float = 0.0
    reply_malformed: float = 0.0
    hangs: float = 0.0  # for a replica, in a random phase
    disk_fault: float = 0.0  # for a coordinator
    power_cut: float = 0.0  # for an action of a coordinator
    killed_in_action: float = 0.0

    # Mean seconds between two faults.
    crash_every: float = NEVER
    freeze_every: float = NEVER
    nan_every: float = NEVER
    flip_every: float = NEVER
    silence_every: float = NEVER
    cut_every: float = NEVER
    drain_every: float = NEVER
    slowdown_every: float = NEVER
    full_disk_every: float = NEVER
    defect_every: float = NEVER
    liar_every: float = NEVER
    scale_every: float = NEVER
    stop_every: float = NEVER
    takeover_every: float = NEVER

    @property
    def has_wrong_numbers(self) -> bool:
        return min(self.nan_every, self.flip_every, self.liar_every) < NEVER


def draw(rng: random.Random) -> tuple[Problem, Faults]:
    """Return a random run and random faults."""
    pick = rng.choice
    steps = pick([0, 1, 4, 6, 8, 8])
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
        is_repeatable=pick([True, True, False]),
    )
    first = rng.randint(0, steps)
    nan_steps = range(first, first + pick([1, 3, 5])) if rng.random() < 0.2 else range(0)
    share = pick([0.1, 0.3, 0.5])  # of the kinds of faults. With most of them at once, hardly a step is made

    def probability(*values: float) -> float:
        return pick(values) if rng.random() < share else 0.0

    def every(*seconds: float) -> float:
        return probability(*seconds) or NEVER

    faults = Faults(
        replicas=pick([1, 2, 3, 5, 8]),
        shards=pick([1, 1, 1, 2, 2, 5]),
        slots=pick([1, 4, 4]),
        max_machines=12,
        speeds=pick([(1.0,), Faults.speeds]),
        delay=pick([0.01, 0.01, 0.5, 5.0]),
        longest_start=pick([10.0, 60.0]),
        computing=pick([0.0, 2.0, 30.0]),
        storing=pick([0.0, 0.0, 0.5]),
        connection_reset=probability(0.003, 0.03),
        item_fails=probability(0.05),
        reply_malformed=probability(0.03),
        hangs=probability(0.2, 0.5),
        disk_fault=probability(0.5, 1.0),
        power_cut=probability(0.02, 0.05),
        killed_in_action=probability(0.03),
        crash_every=every(100.0, 30.0, 10.0),
        freeze_every=every(100.0),
        nan_every=every(300.0),
        flip_every=every(200.0),
        silence_every=every(150.0, 40.0),
        cut_every=every(100.0),
        drain_every=every(200.0),
        slowdown_every=every(150.0),
        full_disk_every=every(100.0),
        defect_every=every(200.0),
        liar_every=every(200.0),
        scale_every=every(80.0),
        stop_every=every(200.0),
        takeover_every=every(200.0, 50.0),
    )
    return Problem(settings, pick([0, 0, 0, 5]), nan_steps), faults


def plan(world: Simulation) -> None:
    """Put the faults that come at random times on the world's clock."""
    faults = world.faults
    rng = world.rng

    def outage() -> float:
        return rng.choice([rng.uniform(1.0, 15.0), rng.uniform(15.0, 70.0)])

    def give_nan(replica: Replica) -> None:
        world.fault("NaN", replica.name)
        replica.gives_nan = True

    def cut(machine: Machine) -> None:
        way = rng.choice([INBOUND, OUTBOUND, PEERS])
        world.cluster.interrupt(machine, outage(), f"cuts, {way}", way)

    def slow_down(machine: Machine) -> None:
        seconds = rng.uniform(20.0, 200.0)
        machine.slowness = rng.choice([2.0, 10.0])
        machine.slow_until = world.now + seconds
        world.fault("slowdowns", f"{machine.name}, {machine.slowness:g} times", seconds)

    def fill_disk(machine: Machine) -> None:
        machine.full_until = world.now + 200.0
        world.fault("full disks", machine.name, 200.0)

    def break_down(machine: Machine) -> None:
        defect = rng.choice(DEFECTS)
        gpu = pick_gpu(machine)
        if gpu is None:
            machine.defect = defect
        else:
            machine.gpu_defects[gpu] = defect
        world.fault("defects", f"every replica on {machine.device(gpu)} {defect}")

    def pick_gpu(machine: Machine) -> int | None:
        return rng.choice([None, rng.randrange(machine.slots), 0]) if faults.gpus else None

    def lie(machine: Machine) -> None:
        if not world.liars:  # two machines with the same error outvote a third
            device = machine.device(pick_gpu(machine))
            world.liars[device] = 0
            world.fault("liars", device)

    of_replicas = [
        (faults.crash_every, lambda replica: replica.crash(rng.uniform(0, rng.choice([1.0, 1.0, 30.0])))),
        (faults.freeze_every, lambda replica: replica.freeze(rng.uniform(10, 200))),
        (faults.nan_every, give_nan),
        (faults.flip_every, lambda replica: world.corrupt.update({replica.name: world.acknowledged + 1})),
    ]
    of_machines = [
        (faults.silence_every, lambda machine: world.silence(machine.name, outage(), rng.random() < 0.5)),
        (faults.cut_every, cut),
        (faults.drain_every, lambda machine: world.cluster.drain(machine, rng.choice([5.0, 30.0, 120.0]))),
        (faults.slowdown_every, slow_down),
        (faults.full_disk_every, fill_disk),
        (faults.defect_every, break_down),
        (faults.liar_every, lie),
    ]
    of_coordinators = [
        (faults.scale_every, lambda process: process.scale(rng.randint(1, 8))),
        (faults.stop_every, lambda process: process.stop()),
        (faults.takeover_every, lambda _: world.take_over(rng.choice([NEVER, rng.uniform(1.0, 60.0)]))),
    ]
    for mean, fault in of_replicas:
        world.every(mean, fault, world.alive)
    for mean, fault in of_machines:
        world.every(mean, fault, lambda: world.cluster.workers)
    for mean, fault in of_coordinators:
        world.every(mean, fault, world.coordinators)
