"""Large and mixed fleets without random faults, and the share of their speed that a run uses.

Each function plays one scenario, and returns its figure. `tests/simulation/test_fleets.py` has the targets, and
`benchmarks.elasticity.fleets` records the figures. Checks have their default share, and each commit is compared with
that of an undisturbed run.
"""

from __future__ import annotations

import gc
import random
import time
from bisect import bisect
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from unittest.mock import patch

from actors.coordinator import loop
from actors.protocol.messages import Item
from tests.support.simulation.clock import NEVER, VirtualLoop
from tests.support.simulation.cluster import Machine
from tests.support.simulation.trace import TraceSimulation
from zoray.step.records import Kind

GROW = None
"""In place of a number of passes: `grow: replicas`, from a first batch of four passes."""

SPOT_HOUR = ((1, 1), (6, -1), (6, -1), (10, -1), (22, 1), (33, 1), (33, 1), (45, -1), (53, -1), (57, -1))
"""The minutes at which the README's spot hour gains or loses a machine. It begins with five."""


class FleetSimulation(TraceSimulation):
    """An endless run on machines that are named m0, m1, ...

    Args:
        factors: The factor on the times of each machine.
        seconds, start: Time of a pass at factor 1, and of a replica's start.
        spare: Number of further replicas that the run asks for, and that get the machines which are added.
        slots: Number of processes on each machine.
        tick: `Simulation.tick`, in times of a pass.
        faults: Further keys of `Faults`.
    """

    def __init__(
        self,
        factors: Sequence[float],
        passes: int | None = GROW,
        *,
        seconds: float = 10.0,
        start: float = 30.0,
        spare: int = 0,
        delay: int = 0,
        round_trip: float = 0.0,
        tick: float = 0.1,
        slots: int = 1,
        **faults: object,
    ) -> None:
        super().__init__([], 0.0, passes, delay=delay, join_seconds=start, tick=tick * seconds)
        self.faults = replace(self.faults, delay=0.001, slots=slots, **faults)
        self.faults = replace(self.faults, replicas=len(factors) * slots // self.faults.shards + spare)
        for number, factor in enumerate(factors):
            self.cluster.machines[f"m{number}"] = Machine(f"m{number}", slots, slowness=factor, slow_until=NEVER)
        self.spread = 0.02
        self.pass_seconds = seconds
        self.latency = round_trip / 2

    def add_at(self, when: float, name: str, factor: float = 1.0) -> None:
        self.at(when, partial(self.cluster.add, Machine(name, 1, slowness=factor, slow_until=NEVER)))

    def busy(self, rounds: int = 100) -> float:
        """Play about this many times of a pass. Return the throughput, in machines of factor 1 that never wait."""
        warm = self.shortest_start + 15 * self.pass_seconds
        self.run(until=warm + rounds * self.pass_seconds)
        first = bisect(self.times, warm)
        return self.pass_seconds * sum(self.sizes[first + 1 : len(self.times)]) / (self.times[-1] - self.times[first])

    def kept_seconds(self, since: float) -> float:
        """Return the seconds of the passes in the ledger that were committed after some time."""
        return self.pass_seconds * sum(self.sizes[bisect(self.times, since) : self.acknowledged])


def with_a_slower_machine(count: int, passes: int | None, seconds: float, factor: float) -> float:
    """Return the throughput of equal machines and a slower one, over that of the equal ones alone."""
    alone = FleetSimulation([1.0] * count, passes, seconds=seconds).busy()
    return FleetSimulation([1.0] * count + [factor], passes, seconds=seconds).busy() / alone


def unlike_speeds(passes: int | None = GROW, delay: int = 0) -> float:
    """Return the throughput of four machines each of the speeds 8, 3 and 1, over the sum of their speeds."""
    return FleetSimulation([1.0] * 4 + [8 / 3] * 4 + [8.0] * 4, passes, delay=delay).busy(200) / 6


def backprop_on_pipelines(replicas: int = 2, shards: int = 2) -> float:
    """Return the time of a step with one pass for each pipeline, over that of a pass."""
    world = FleetSimulation([1.0] * replicas * shards, replicas, shards=shards, memory="pipeline", backprops=True)
    return replicas / world.busy(40)


def spsa_on_pipelines(replicas: int = 2, shards: int = 2) -> float:
    """Return the share of the time in which the shards of pipelines compute, with `grow: replicas`."""
    return FleetSimulation([1.0] * replicas * shards, shards=shards, memory="pipeline").busy(60) / (replicas * shards)


def far_away(delay: int, **faults: object) -> float:
    """Return the share of the time that four machines use, 150 ms away, for 16 passes of 0.5 s."""
    return FleetSimulation([1.0] * 4, 16, seconds=0.5, round_trip=0.15, delay=delay, **faults).busy() / 4


def a_loss_each_minute(delay: int, machines: int = 128, seed: int = 1) -> float:
    """Return the share of the machines' time that is used, if each minute one falls silent and one is added."""
    world = FleetSimulation([1.0] * machines, spare=8, delay=delay, tick=0.2)
    rng = random.Random(seed)
    for minute in range(1, 12):
        at = 60.0 * minute + rng.uniform(0, 10)
        world.at(at, partial(world.silence, f"m{minute}"))
        world.add_at(at, f"new{minute}")
    return world.busy(54) / machines


def spot_hour(passes: int, delay: int) -> float:
    """Return the share of the machine time of `SPOT_HOUR` in committed passes. A step always has 12 s of work."""
    world = FleetSimulation([1.0] * 5, passes, seconds=12 / passes, start=15.0, spare=1, delay=delay, round_trip=0.01)
    return used_of_spot_hour(world)


def used_of_spot_hour(world: FleetSimulation) -> float:
    """Play `SPOT_HOUR` on five machines, with a spare replica. Return the share of its machine time that is used."""
    world.tick = 1.5
    names = [f"m{number}" for number in range(5)]
    for number, (minute, change) in enumerate(SPOT_HOUR):
        if change > 0:
            names.append(f"new{number}")
            world.add_at(30 + 60 * minute, names[-1])
        else:
            world.at(30 + 60 * minute, partial(world.silence, names.pop(0)))
    world.run(until=3630)
    return world.kept_seconds(30.0) / (60 * (5 * 60 + sum((60 - minute) * change for minute, change in SPOT_HOUR)))


def one_bad_gpu(machines: int, defect: str = "", seconds: float = 7200.0) -> tuple[float, FleetSimulation]:
    """Return the share of the healthy GPUs' time that stays in the ledger, on machines of 8 GPUs.

    The bad GPU negates its slopes, or has another defect.
    """
    world = FleetSimulation([1.0] * machines, slots=8, gpus=1, tick=0.2)
    if defect:
        world.cluster.machines["m0"].gpu_defects[3] = defect
    else:
        world.liars["m0/gpu3"] = 0
    world.run(until=seconds)
    return world.kept_seconds(0.0) / seconds / (8 * machines - 1), world


def uneven_passes(passes: int | None = 8) -> tuple[float, FleetSimulation]:
    """Return the time of steps on 8 equal machines over that of their longest passes, which are log-normal."""

    def seconds(item: Item) -> float:
        if item.kind is Kind.DIGEST:
            return 0.02
        return 2.0 * random.Random(f"{item.step}/{item.part}").lognormvariate(-0.5, 1.0)

    world = FleetSimulation([1.0] * 8, passes, seconds=2.0)
    world.item_seconds = seconds
    world.run(until=700)
    longest = (max(seconds(Item(Kind.PASS, step, part)) for part in range(8)) for step in range(6, len(world.times)))
    return (world.times[-1] - world.times[5]) / sum(longest), world


def lost_zone() -> tuple[float, FleetSimulation]:
    """Return the longest step, in times of a pass, if 16 of 48 machines fall silent at once."""
    world = FleetSimulation([1.0] * 48, tick=0.025)
    for number in range(16):
        world.at(105.0, partial(world.silence, f"m{number}"))
    world.run(until=240)
    return max(later - earlier for earlier, later in pairwise(world.times[2:])) / world.pass_seconds, world


def seesaw() -> tuple[float, FleetSimulation]:
    """Return the share of the replicas' ready time that a run uses, which is scaled between 2 and 8 each minute."""
    world = FleetSimulation([1.0] * 8, seconds=3.0)
    for minute in range(2, 12):
        world.at(60.0 * minute, lambda minute=minute: world.coordinator.scale(8 if minute % 2 else 2))
    world.run(until=720)
    return world.kept_seconds(120.0) / (2 * 600 + 6 * 5 * 30), world


def cost_of_a_join(replicas: int = 256, clock=time.process_time) -> tuple[float, float]:
    """Return what the state machine spends on a step in which a replica joins, and on a plain one."""
    world = FleetSimulation([1.0] * replicas, replicas, start=12.0, spare=1, tick=0.05)
    world.add_at(36.0, "late")
    spent = Counter()
    transition = loop.transition

    def timed(state, event, now):
        began = clock()
        outcome = transition(state, event, now)
        spent[state.step] += clock() - began
        return outcome

    with patch.object(loop, "transition", timed):
        world.run(until=70)
    return max(spent[step] for step in spent if step > 1), spent[1]


def coordinators_cost(replicas: int) -> tuple[float, float, float, float]:
    """Return the CPU seconds of the coordinator's whole loop: for a start, a plain step, one with a join, a status."""
    world = FleetSimulation([1.0] * replicas, replicas, start=12.0, spare=1)
    world.add_at(46.0, "late")
    spent = Counter()
    run_ready = VirtualLoop._run_ready

    def timed(loop):
        began = time.process_time()
        step = world.acknowledged
        run_ready(loop)
        spent[step] += time.process_time() - began

    def check_untimed(commit, check=world.before_append):
        began = time.process_time()
        check(commit)
        spent[world.acknowledged] -= time.process_time() - began

    def ask_for_status():
        began = time.process_time()
        world.coordinator.coordinator.status()
        spent["status"] = time.process_time() - began

    world.before_append = check_untimed
    world.at(40.0, ask_for_status)
    gc.disable()  # most objects are the simulator's
    try:
        with patch.object(VirtualLoop, "_run_ready", timed):
            world.run(until=75)
    finally:
        gc.enable()
    return spent[0], spent[2], max(spent[3], spent[4], spent[5]), spent["status"]
