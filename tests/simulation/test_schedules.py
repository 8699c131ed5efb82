"""Thousands of schedules of crashes, delays and losses: each ends in the same ledger as if nothing had gone wrong.

ZORAY_SCHEDULES=20000 plays more of them, ZORAY_SEED=7 that one alone.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from dataclasses import replace

import pytest

from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.scenarios import SIX_STEPS
from tests.support.simulation.simulator import NEVER, Faults, Simulation, with_a_liar

SCHEDULES = int(os.environ.get("ZORAY_SCHEDULES", "100"))
SEEDS = [int(os.environ["ZORAY_SEED"])] if "ZORAY_SEED" in os.environ else range(SCHEDULES)


def test_every_schedule_ends_in_the_same_ledger_and_every_fault_happens() -> None:
    happened: Counter[str] = Counter()
    for seed in SEEDS:
        happened += Simulation(seed).run().happened
    expected = {
        "power cuts",
        "messages lost",
        "crashes",
        "finished: done",
        "finished: stopped",
        "finished: numerics",
        "finished: storage",
        "lost",
        "late",
        "overdue",
        "duplicates",
        "stale",
        "failed",
        "takeovers",
        "adopted",
        "fenced",
        "checks",
        "spread replicas",
        "malformed replies",
        "Reply while computing",
        "ReplicaLost while computing",
        "ReplicaReady while computing",
        "takeovers while computing",
    }
    assert len(SEEDS) < 100 or expected <= set(+happened), expected - set(+happened)


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_many_more_schedules_end_in_the_same_ledger() -> None:
    for seed in range(SCHEDULES, 1200):
        Simulation(seed).run()


def test_seed_repeats_a_schedule() -> None:
    first = Simulation(3).run()
    second = Simulation(3).run()
    assert (first.now, first.happened) == (second.now, second.happened)
    other = Simulation(4).run()
    assert first.now != other.now
    assert first.happened != other.happened


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut", "torn", "full"])
def test_any_system_call_of_the_ledger_may_fail(fault: str) -> None:
    for call in range(1, 1000):
        if not Simulation(call, Problem(SIX_STEPS), Faults(), disk_fault=(call, fault)).run().disk.faults:
            break
    assert 6 * 2 < call < 999


@pytest.mark.slow
def test_power_may_fail_before_any_action() -> None:
    for action in range(1, 1000):
        if not Simulation(action, Problem(SIX_STEPS), Faults(), power_cut=action).run().happened["power cuts"]:
            break
    assert 6 * 7 < action < 999


@pytest.mark.slow
@pytest.mark.parametrize("block", range(4))
def test_replica_with_wrong_weights_is_found_and_its_steps_are_computed_again(block: int) -> None:
    rewinds = 0
    for seed in range(block * 30, block * 30 + 30):
        rng = random.Random(seed)
        settings = replace(SIX_STEPS, save_steps=rng.choice([None, 2]))
        faults = Faults(rng.choice([2, 3, 5]), message_doubled=rng.choice([0.0, 0.3]), delay=rng.choice([0.01, 5.0]))
        faults = replace(faults, takeover_every=rng.choice([NEVER, 40.0]), killed_in_action=rng.choice([0.0, 0.02]))
        corrupt = {rng.choice(["r0", "r1"]): rng.randint(1, 6)}
        played = Simulation(seed, Problem(settings), faults, corrupt=corrupt).run()
        assert played.happened["diverged"] or played.corrupt or played.happened["takeovers"], f"seed {seed}"
        rewinds += played.happened["rewinds"]
    assert rewinds


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(20), range(20, 200)])
def test_wrong_slopes_are_found_and_their_steps_are_computed_again(seeds):
    happened = sum((with_a_liar(seed).run().happened for seed in seeds), Counter())
    assert happened["wrong_slopes"] and happened["rewinds"] and happened["takeovers"]


def test_two_replicas_that_disagree_cannot_be_told_apart_and_the_run_says_so():
    settings = replace(SIX_STEPS, check_share=1.0)
    simulation = Simulation(0, Problem(settings), Faults(replicas=2), liars={"r1": 0})
    with pytest.raises(AssertionError, match="the ledger differs"):
        simulation.run()
    assert simulation.happened["undecided"] and not simulation.happened["wrong_slopes"]


@pytest.mark.slow
def test_run_whose_every_item_fails_ends_with_the_reason() -> None:
    for seed in range(20):
        played = Simulation(seed, Problem(SIX_STEPS), Faults(replicas=1 + seed % 5, item_fails=1.0)).run()
        assert (played.ends[0].reason, "it broke" in played.ends[0].text) == ("failed", True)


@pytest.mark.slow
def test_slow_machine_costs_no_more_than_its_share() -> None:
    """Sixteen passes for three replicas and one that is five times slower take as long as for 3.2 replicas."""
    settings = replace(SIX_STEPS, committer=spsa(16, method="curvature"), eval_batches=0, max_steps=20)
    for seed in range(10):
        simulation = Simulation(seed, Problem(settings), Faults())
        simulation.speeds = {"r0": 5.0, "r1": 1.0, "r2": 1.0, "r3": 1.0}
        assert simulation.run().now / 20 < (16 / 3.2 + 3.0 + 1.5) * 10


@pytest.mark.slow
def test_slow_replica_hardly_makes_steps_longer() -> None:
    """Four passes for three replicas, without and with a fourth that is five times slower."""
    settings = replace(SIX_STEPS, committer=spsa(4), eval_batches=0, max_steps=60)
    seconds = []
    for speeds in ([1.0, 1.0, 1.0], [1.0, 1.0, 1.0, 5.0]):
        simulation = Simulation(1, Problem(settings), Faults(replicas=len(speeds)))
        simulation.speeds = {f"r{i}": speed for i, speed in enumerate(speeds)}
        simulation.tick = 0.5
        seconds.append(simulation.run().now)
    assert seconds[1] < 1.3 * seconds[0]
