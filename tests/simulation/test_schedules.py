"""Schedules with all kinds of faults, from fixed seeds. `make simulate` plays new ones."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest

from tests.support.paths import ROOT
from tests.support.simulation.__main__ import main
from tests.support.simulation.clock import NEVER
from tests.support.simulation.faults import Faults
from tests.support.simulation.growth import GrowingSimulation, growing
from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.replica import DEFECTS, PHASES
from tests.support.simulation.scenarios import SIX_STEPS, after_step, any_schedule, schedules, short_run, steady
from tests.support.simulation.simulator import Simulation, with_a_liar


@pytest.mark.parametrize("seed", range(8))
def test_a_schedule_meets_the_requirements(seed):
    assert any_schedule(seed).run().ends


@pytest.mark.slow
def test_a_pass_that_is_not_finite_does_not_wait_for_a_machine_that_always_fails():
    assert short_run(813057631).run().ends


@pytest.mark.slow
def test_a_pass_that_is_not_finite_does_not_wait_for_a_machine_that_is_too_small():
    assert any_schedule(376928597).run().ends


@pytest.mark.slow
def test_a_pass_does_not_circle_among_the_failing_replicas_of_another_kind():
    assert any_schedule(918725005).run().ends


@pytest.mark.slow
def test_the_successors_of_disputed_replicas_are_checked_in_the_same_step():
    assert any_schedule(400847476).run().happened["runs ended by a dispute"]


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [494771479, 1619])
def test_pipelines_with_a_delay_take_short_steps_in_turn(seed):
    assert any_schedule(seed).run().throughput.share > 0.8


@pytest.mark.slow
def test_a_takeover_does_not_forget_the_skipped_steps_that_end_a_run():
    assert any_schedule(524416703).run().ends[-1].reason == "numerics"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [484010696, 403444155])
def test_a_guests_wrong_steps_from_before_a_takeover_are_computed_again(seed):
    assert any_schedule(seed).run().happened["rewinds"]


@pytest.mark.slow
def test_a_replica_on_trial_works_if_only_guests_do():
    assert any_schedule(646098745).run().ends


@pytest.mark.slow
def test_a_takeover_counts_the_skipped_steps_that_are_compacted():
    assert any_schedule(673217340).run().ends[-1].reason == "numerics"


@pytest.mark.release
def test_a_job_ends_if_every_replica_has_a_shard_on_a_bad_machine():
    assert short_run(806777273).run().happened["runs ended by work that fails on several machines, or on the only one"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [947091771, 70541195])
def test_schedules_with_a_replica_that_is_wrong_in_two_ways(seed):
    assert short_run(seed).run().ends


@pytest.mark.slow
def test_the_last_check_finds_a_liar_on_the_machine_of_the_only_author():
    assert any_schedule(212970658).run().happened["wrong_slopes"] == 1


@pytest.mark.slow
def test_a_replica_may_still_hold_a_pass_of_a_larger_step():
    assert any_schedule(250965899).run().ends


@pytest.mark.slow
def test_a_resume_counts_the_skipped_steps_that_are_compacted():
    assert any_schedule(457288904).run().ends[-1].reason == "numerics"


@pytest.mark.slow
@pytest.mark.parametrize("lifted", ["membership.rebalancing._MAX_FAILURES", "protocol.failures._MAX_REPLICAS"])
def test_a_pass_that_fails_on_a_sites_only_working_machine_ends_the_run(monkeypatch, lifted):
    """The limit on a site's deaths and the limit on a pass's errors each end it without the other."""
    monkeypatch.setattr(f"actors.{lifted}", NEVER)
    world = GrowingSimulation(0, growing(sites="xy", max_steps=6), Faults(2, machines="abcd"))
    unable, working = (machine for machine in world.cluster.workers if machine.site == "y")
    unable.defect = "raises in load"
    working.defect = "raises in pass"
    world.judge = lambda finish: (world.ends.append(finish), setattr(world, "finished", True))
    (end,) = Simulation.run(world, until=50_000.0).ends
    assert end.reason == "failed" and "CUBLAS_STATUS_EXECUTION_FAILED" in end.text


@pytest.mark.slow
def test_shards_stay_in_step_if_a_request_overtakes_one_that_is_repeated():
    faults = Faults(2, shards=2, connection_reset=0.1)
    world = steady(8, 40, faults, pass_seconds=lambda step: 0.1, delay=1).run()
    assert world.happened["requests out of order"] >= 3 and not world.happened["replicas lost"]
    assert world.disk.durable == world.expected.ledger


def test_a_last_check_of_losses_that_are_not_finite_clears_nobody(monkeypatch):
    monkeypatch.setattr("actors.protocol.checks._FIRST_GAP", NEVER)
    problem = Problem(replace(SIX_STEPS, check_share=1e-6), nan_steps=range(5, 6))
    world = Simulation(0, problem, Faults(3, speeds=(1.0,), longest_start=5.0), liars={"r1": 2})
    world.is_exact = False
    assert world.run().happened["wrong results with a warning"]


@pytest.mark.release
def test_many_schedules_do_and_every_fault_happens():
    happened = sum((any_schedule(seed).run().happened for seed in range(8, 100)), Counter())
    expected = {
        "power cuts",
        "connections reset",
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
        *("silences", "cuts, inbound", "cuts, outbound", "cuts, peers", "drains", "machines dropped"),
        *("slowdowns", "NaN", "flipped weights", "liars", "snapshots without room", "machines ordered"),
        *(f"defect: {defect}" for defect in DEFECTS),
    }
    assert expected <= set(+happened), expected - set(+happened)


@pytest.mark.release
@pytest.mark.parametrize("first", range(100, 1200, 100))
def test_many_more_schedules_do(first):
    for seed in range(first, first + 100):
        any_schedule(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize("phase", PHASES)
def test_a_replica_may_hang_in_any_phase(phase):
    world = Simulation(1, Problem(replace(SIX_STEPS, eval_steps=1, save_steps=5)), Faults(1, speeds=(0.2,)))
    victim = "r1" if phase == "catch_up" else "r0"
    after_step(world, 3, 0.0, lambda: victim == "r1" and world.replicas["r0"].crash())
    world.hangs[victim] = phase
    assert world.run().happened[f"hangs in {phase}"] == 1


def test_without_a_fault_no_pass_is_repeated_also_with_exact_timers():
    world = steady(7, 4, Faults(3))
    world.tick = 0.0
    assert world.run().work.computed == 7 * 4 and not world.warnings


@pytest.mark.release
def test_a_seed_repeats_its_story_in_another_process():
    seeds = range(2, 8)
    script = f"from tests.support.simulation.__main__ import main\nfor seed in {seeds}: main(['--seed', str(seed)])"
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    printed = subprocess.check_output([sys.executable, "-c", script], env=environment, cwd=ROOT, text=True)
    stories = {any_schedule(seed).run().told() for seed in reversed(seeds)}
    assert len(stories) == len(seeds) and all(story in printed for story in stories)


def test_the_search_prints_a_failing_seed_with_its_story(monkeypatch, capsys):
    monkeypatch.setattr(Simulation, "fsync_works", False)
    monkeypatch.setattr("secrets.randbelow", lambda _: 0)
    assert main(["--minutes", "1"]) == 1
    printed = capsys.readouterr().out
    assert "step 0 is committed" in printed
    assert main(["--seed", printed.rpartition("SEED=")[2]]) == 1 and capsys.readouterr().out == printed


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut", "torn", "full"])
def test_any_system_call_of_the_ledger_may_fail(fault: str) -> None:
    for call in range(1, 1000):
        if not Simulation(call, Problem(SIX_STEPS), Faults(), disk_fault=(call, fault)).run().disk.faults:
            break
    assert 6 * 2 < call < 999


@pytest.mark.slow
@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.release)])
def test_power_may_fail_before_any_action(stride) -> None:
    for action in range(1, 1000, stride):
        if not Simulation(action, Problem(SIX_STEPS), Faults(), power_cut=action).run().happened["power cuts"]:
            break
    assert 6 * 7 < action < 990


@schedules(15, 120)
def test_replica_with_wrong_weights_is_found_and_its_steps_are_computed_again(count):
    rewinds = 0
    for seed in range(count):
        rng = random.Random(seed)
        settings = replace(SIX_STEPS, save_steps=rng.choice([None, 2]))
        faults = Faults(rng.choice([2, 3, 5]), delay=rng.choice([0.01, 5.0]))
        faults = replace(faults, takeover_every=rng.choice([NEVER, 40.0]), killed_in_action=rng.choice([0.0, 0.02]))
        corrupt = {rng.choice(["r0", "r1"]): rng.randint(1, 6)}
        played = Simulation(seed, Problem(settings), faults, corrupt=corrupt).run()
        assert played.happened["diverged"] or played.corrupt or played.happened["takeovers"], f"seed {seed}"
        rewinds += played.happened["rewinds"]
    assert rewinds


@schedules(10, 200)
def test_wrong_slopes_are_found_and_their_steps_are_computed_again(count):
    happened = sum((with_a_liar(seed).run().happened for seed in range(count)), Counter())
    assert happened["wrong_slopes"] and happened["rewinds"] and happened["takeovers"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [473929457, 612012879, 700000027, 700000031])
def test_schedules_that_have_shown_a_fault_of_the_checks_need_no_excuse(seed):
    assert not any_schedule(seed).run().happened["undetectable wrong results"]


@schedules(5, 20)
def test_run_whose_every_item_fails_ends_with_the_reason(count):
    for seed in range(count):
        played = Simulation(seed, Problem(SIX_STEPS), Faults(replicas=1 + seed % 5, item_fails=1.0)).run()
        assert (played.ends[0].reason, "it broke" in played.ends[0].text) == ("failed", True)


@schedules(2, 10)
def test_slow_machine_costs_no_more_than_its_share(count):
    """Sixteen passes for three replicas and one that is five times slower take as long as for 3.2 replicas."""
    settings = replace(SIX_STEPS, committer=spsa(16, method="curvature"), eval_batches=0, max_steps=20)
    for seed in range(count):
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
