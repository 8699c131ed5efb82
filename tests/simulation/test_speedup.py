"""What `zoray scale` says that more replicas will gain is what the real coordinator then gets out of them."""

import random
import re
from dataclasses import replace
from functools import cache

import pytest

from actors.metrics.status import Progress
from launch.runtime.speedup import Fleet, gain_lines
from tests.support.simulation.fleets import GROW, FleetSimulation
from tests.support.simulation.timed import TimedSimulation
from zoray.schema import RunConfig

STEPS = 100_000


@cache
def throughput(replicas, passes, delay, kind, shards):
    world = FleetSimulation([1.0] * replicas * shards, passes, delay=delay, shards=shards, memory=kind, tick=0.2)
    return world.busy(60)


def said(before, after, passes, delay, kind, shards, progress=None):
    """Return the figures that are printed for a run that counts examples, as the simulation's throughput does."""
    keys = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "optimizer": "adamw", "delay": delay}
    keys |= {"batch_size": passes, "per_pass_batch_size": 1, "memory": {"kind": kind, "shards": shards}}
    config = RunConfig.model_validate(keys | {"max_steps": STEPS, "expected_examples": STEPS * passes})
    lines = gain_lines(Fleet(config, before), Fleet(config, after), progress or Progress(0, STEPS), "--grow")
    return [float(figure) for figure in re.findall(r"([\d.]+) times", "\n".join(lines))]


@pytest.mark.every(8)
@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.every(2)
@pytest.mark.parametrize(("after", "delay"), [(16, 1), (12, 1), (8, 0), (6, 0)])
def test_it_counts_the_uneven_passes_and_the_commit_that_the_run_has_measured(after, delay):
    rng = random.Random(0)
    times = [[rng.uniform(0.7, 1.3) for _ in range(8)] for _ in range(30)]
    few, many = (TimedSimulation(times, replicas, delay, commit=0.25) for replicas in (2, after))
    gain = many.busy_for(30) / few.busy_for(30)
    run = (2, after, 8, delay, "resident", 1)
    assert said(*run, replace(few.shown, max_steps=STEPS))[0] == pytest.approx(gain, rel=0.1)
    if after == 8 * (1 + delay):  # no replica has a second pass to go on with
        assert said(*run)[0] > 1.2 * gain


def test_with_a_delay_short_passes_of_unequal_length_do_not_wait_for_their_requests():
    draw = random.Random(0).uniform
    world = TimedSimulation([[0.08 * draw(0.7, 1.3) for _ in range(2)] for _ in range(50)], replicas=2, delay=1)
    world.latency = 0.01
    assert world.busy_for(60) > 1.9
