"""Schedules that several tests use."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial

import pytest

from actors.protocol import messages as m
from actors.protocol.settings import Settings
from tests.support.simulation.faults import Faults, draw
from tests.support.simulation.growth import GrowingSimulation, growing, with_any_faults
from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.simulator import Simulation, with_guests
from tests.support.simulation.trace import DEFAULT_CHECK_SHARE
from zoray.step.records import Kind

UNLIKE_SPEEDS = (1.0, 1.0, 1.4, 2.7, 8.0)

SIX_STEPS = Settings(
    max_steps=6,
    committer=spsa(7, method="curvature"),
    learning_rate=lambda step: 0.1,
    eval_batches=2,
)


def settings(passes, steps, **more):
    return Settings(steps, spsa(passes), lambda step: 0.01, **more)


def step_time(passes, own, guests, *, spread=0.02, round_trip=0.8, steps=40, seed=0, **more):
    """Return the mean time of a step, once all have joined. A pass takes 10 s at speed 1."""
    faults = Faults(own, guests=tuple(guests), round_trip=round_trip, longest_start=5.0, delay=0.0)
    simulation = Simulation(seed, Problem(settings(passes, steps, **more)), faults)
    simulation.speeds = {f"r{number}": 1.0 for number in range(own)} | guests
    simulation.tick = 0.5
    simulation.spread = spread
    times = simulation.run().times
    return (times[steps - 1] - times[5]) / (steps - 6), simulation


def steady(passes, steps, faults, pass_seconds=lambda step: 1.0, **more):
    """Return a schedule of equal replicas that start in 5 s, and in which no time varies."""
    world = Simulation(1, Problem(settings(passes, steps, **more)), replace(faults, speeds=(1.0,), longest_start=5.0))
    world.spread = 0.0
    world.tick = 0.5
    world.item_seconds = lambda item: 0.01 if item.kind is Kind.DIGEST else pass_seconds(item.step)
    return world


def after_step(world, step, seconds, fault):
    """Call a function some seconds after a step is committed for the first time."""

    def watch(process, action):
        if isinstance(action, m.AppendCommit) and action.commit.step == step:
            world.before_action = lambda *_: None
            world.after(seconds, fault)

    world.before_action = watch


def said(world, *words):
    """Return the times of the lines in the log that have all these words."""
    lines = ((at, text) for at, text in world.story if text.startswith(("log", "WARNING")))
    return [at for at, text in lines if all(word in text for word in words)]


def with_delay(world, delay):
    problem = world.problem
    world.problem = replace(problem, settings=replace(problem.settings, delay=delay, keeps_batches=False))
    world.expected = world.expect()
    return world


def long_run(seed):
    """Return random faults in a run on unlike replicas that goes on long after them, and must then waste little."""
    rng = random.Random(f"long {seed}")
    pick = rng.choice
    _, faults = draw(rng)
    faults = replace(faults, delay=0.01, computing=0.0, storing=0.0, speeds=pick([(1.0,), *[UNLIKE_SPEEDS] * 3]))
    faults = replace(faults, shards=min(2, faults.shards), memory=pick(["zero3", "pipeline"]))
    faults = replace(faults, backprops=pick([False, True]))
    grows = pick([False, True])
    problem = growing(pick([2, 4, 12]), max_steps=120 if grows else 80, grow="replicas" if grows else None)
    changes = {"eval_steps": 1000, "save_steps": 50, "check_share": DEFAULT_CHECK_SHARE, "delay": pick([0, 0, 1])}
    world = GrowingSimulation(seed, replace(problem, settings=replace(problem.settings, **changes)), faults)
    world.spread = pick([0.02, 0.1])
    world.pass_seconds = 20.0
    world.tick = 8.0
    world.throughput.is_required = True
    return world


def short_run(seed):
    """Return random faults of all kinds, in a run that may have guests, sites, a growing batch, a delay or a floor."""
    pick = random.Random(f"features {seed}").choice
    grow = pick([None, "replicas", "replicas", "noise"])
    world = pick([Simulation] * 5 + [with_guests] * 2 + [partial(with_any_faults, grow=grow)])(seed)
    world.compacts = pick([False, False, True])
    world.tick = pick([10.0] * 9 + [1.0])
    delay = pick([0, 0, 0, 1, 2])
    return with_delay(world, delay) if delay else world


def any_schedule(seed):
    """Return a `long_run` for one seed in twenty. The others get a `short_run`, often on other kinds of replicas."""
    if seed % 20 == 19:
        return long_run(seed)
    world = short_run(seed)
    pick = random.Random(f"replicas {seed}").choice
    speeds = pick([world.faults.speeds] * 2 + [UNLIKE_SPEEDS])
    memory = pick(["zero3", "zero3", "pipeline"])
    world.faults = replace(world.faults, speeds=speeds, memory=memory, backprops=pick([False, False, True]))
    small = pick(["", "", "", "a", "ab"])
    world.faults = replace(world.faults, gpus=pick([0, 1]), small=small, long_pass=0.1 * bool(small))
    world.reviews_rarely = pick([False, False, True])
    world.pass_seconds = pick([world.pass_seconds] * 3 + [0.5])  # so that requests are sent early
    check_share = pick([world.problem.settings.check_share] * 4 + [DEFAULT_CHECK_SHARE])
    world.problem = replace(world.problem, settings=replace(world.problem.settings, check_share=check_share))
    return world


def schedules(slow, release):
    """Give a test its number of schedules, as `count`: in `make test-slow`, and in `make test-release`."""
    many = pytest.param(release, marks=[pytest.mark.release, pytest.mark.timeout(1800)])
    return pytest.mark.parametrize("count", [pytest.param(slow, marks=pytest.mark.slow), many])
