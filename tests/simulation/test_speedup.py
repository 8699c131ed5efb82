"""What `zoray scale` says that more replicas will gain is what the real coordinator then gets out of them."""

import re
from functools import cache

import pytest

from actors._internal.reporting.status import Progress
from launch._internal.runtime.speedup import Fleet, gain_lines
from tests.support.simulation.fleets import GROW, FleetSimulation
from zoray._core.schema import RunConfig

STEPS = 100_000


@cache
def throughput(replicas, passes, delay, kind, shards):
    world = FleetSimulation([1.0] * replicas * shards, passes, delay=delay, shards=shards, memory=kind, tick=0.2)
    return world.busy(60)


def said(before, after, passes, delay, kind, shards):
    """Return the figures that are printed for a run that counts examples, as the simulation's throughput does."""
    keys = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "optimizer": "adamw", "delay": delay}
    keys |= {"batch_size": passes, "per_pass_batch_size": 1, "memory": {"kind": kind, "shards": shards}}
    config = RunConfig.model_validate(keys | {"max_steps": STEPS, "expected_examples": STEPS * passes})
    lines = gain_lines(Fleet(config, before), Fleet(config, after), Progress(0, STEPS), "--grow")
    return [float(figure) for figure in re.findall(r"([\d.]+) times", "\n".join(lines))]


@pytest.mark.slow
@pytest.mark.every(4)
@pytest.mark.parametrize(
    ("before", "after", "passes", "delay", "kind", "shards"),
    [
        (2, 16, 8, 1, "resident", 1),
        (2, 8, 2, 0, "resident", 1),
        (2, 3, 4, 0, "resident", 1),
        (2, 3, 8, 0, "resident", 1),
        (2, 6, 8, 0, "resident", 1),
        (2, 8, 8, 0, "resident", 1),
        (8, 2, 8, 0, "resident", 1),
        (2, 3, 8, 1, "resident", 1),
        (1, 3, 8, 0, "pipeline", 2),
        (2, 6, 8, 1, "resident", 1),
        (2, 13, 8, 1, "resident", 1),
        (2, 7, 2, 2, "resident", 1),
        (2, 8, 16, 0, "zero3", 2),
        (2, 3, 16, 0, "zero3", 2),
        (2, 5, 5, 1, "zero3", 2),
        (2, 4, 8, 0, "pipeline", 4),
        (2, 6, 8, 1, "pipeline", 2),
    ],
)
def test_the_figure_is_right_within_a_tenth(before, after, passes, delay, kind, shards):
    run = (passes, delay, kind, shards)
    assert said(before, after, *run)[0] == pytest.approx(throughput(after, *run) / throughput(before, *run), rel=0.1)


@pytest.mark.slow
@pytest.mark.every(4)
@pytest.mark.parametrize(
    ("after", "delay", "kind", "shards"),
    [(3, 0, "resident", 1), (16, 0, "resident", 1), (12, 1, "resident", 1), (5, 0, "zero3", 2), (4, 0, "pipeline", 2)],
)
def test_the_figure_of_growth_is_right_within_a_tenth(after, delay, kind, shards):
    run = (delay, kind, shards)
    _, with_growth = said(2, after, 4, *run)
    assert with_growth == pytest.approx(throughput(after, GROW, *run) / throughput(2, 4, *run), rel=0.1)
