"""Settings of simulated runs, and the time that their steps take."""

from __future__ import annotations

from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.simulator import Faults, Simulation
from zoray._core.protocol import messages as m
from zoray._core.protocol.state import Settings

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
    times = {}
    simulation.before_action = lambda _, action: (
        isinstance(action, m.AppendCommit) and times.setdefault(action.commit.step, simulation.now)
    )
    simulation.run()
    return (times[steps - 1] - times[5]) / (steps - 6), simulation
