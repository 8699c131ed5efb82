"""Each step of `save_steps` has a snapshot that replicas can load, or the log says that it has none."""

import pytest

from tests.support.simulation.faults import Faults
from tests.support.simulation.model import Problem
from tests.support.simulation.scenarios import said, settings
from tests.support.simulation.simulator import Simulation
from zoray.step.records import Kind


@pytest.mark.parametrize(("seconds", "is_slow"), [(0.02, False), (1.0, True)])
def test_only_a_slow_writer_costs_a_snapshot(seconds, is_slow):
    left_out = 0
    for seed in range(10):  # the second replica joins at another step
        faults = Faults(2, longest_start=1.0, delay=0.01, speeds=(1.0,))
        world = Simulation(seed, Problem(settings(4, 8, save_steps=2)), faults)
        world.item_seconds = lambda item: {Kind.DIGEST: 0.01, Kind.SNAPSHOT: seconds}.get(item.kind, 0.03)
        missing = {2, 4, 6, 8} - {snapshot.step for snapshot in world.run().usable_snapshots()}
        assert missing == {step for step in (2, 4, 6) if said(world, f"snapshot of step {step} is left out")}
        left_out += len(missing)
    assert bool(left_out) == is_slow
