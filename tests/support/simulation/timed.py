"""Equal machines whose passes differ in length, and report their times as those of a real replica do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from actors.metrics.status import Progress
from actors.protocol.messages import Item, Payload
from tests.support.simulation.fleets import FleetSimulation
from tests.support.simulation.growth import GrowingProblem
from zoray.schema.plan import Extent
from zoray.step.records import Kind

Times = Sequence[Sequence[float]]
"""Seconds of each pass of some steps. Later steps repeat them."""


@dataclass(frozen=True)
class TimedProblem(GrowingProblem):
    times: Times = ()

    def seconds(self, item: Item) -> float:
        return self.times[item.step % len(self.times)][item.part]

    def run(self, weight: float, item: Item, extent: Extent | None = None) -> Payload:
        result = super().run(weight, item, extent)
        return (
            replace(result, apply_seconds=0.0, probe_seconds=self.seconds(item)) if item.kind is Kind.PASS else result
        )


class TimedSimulation(FleetSimulation):
    """A run with a fixed batch. `commit` is the mean time in which its coordinator sums a step."""

    def __init__(self, times: Times, replicas: int, delay: int, commit: float = 0.0, spare: int = 0) -> None:
        keys = {"seconds": fmean(map(fmean, times)), "delay": delay, "spare": spare, "start": 15.0}
        keys |= {"round_trip": 0.001, "computing": 2 * commit}
        super().__init__([1.0] * replicas, len(times[0]), **keys)
        self.problem = TimedProblem(**vars(self.problem), times=times)

    def item_seconds(self, item: Item) -> float:
        return self.problem.seconds(item) if item.kind is Kind.PASS else super().item_seconds(item)

    def busy_for(self, steps: int) -> float:
        """Play about this many steps, and return the throughput in machines that never wait."""
        passes = len(self.problem.times[0])
        busy = min(self.faults.replicas, passes * (1 + self.problem.settings.delay))
        return self.busy(steps * passes // busy)

    @property
    def shown(self) -> Progress:
        """Return what `zoray scale` would get from the coordinator now."""
        return self.coordinator.coordinator.status().progress
