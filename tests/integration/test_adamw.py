"""`optimizer: adamw` on a real Ray: the machines do not change its ledger."""

import os
import signal

import pytest
from rich.console import Console

from benchmarks.liar import negate_slopes
from launch.control import Run
from launch.training.tune import Search, Trial, halve
from tests.integration.conftest import after, assert_same_result, kill, until_active
from tests.integration.test_takeover import supervised
from zoray._core.step import LocalRun

KEYS = {
    "optimizer": "adamw",
    "directions": None,
    "per_direction_batch_size": None,
    "batch_size": 8,
    "per_pass_batch_size": 2,
    "learning_rate": 0.003,
    "lr_scheduler_type": "constant_with_warmup",
    "warmup_steps": 2,
    "weight_decay": 0.1,
    "max_steps": 16,
}


@pytest.fixture(scope="module")
def alone(inputs, launch):
    return launch(inputs.config(replicas=1, **KEYS))


def grow_to(count):
    async def grow(coordinator):
        coordinator.scale(count)
        await until_active(coordinator, count)

    return grow


@pytest.mark.slow
def test_a_join_and_a_resume_start_from_snapshots(alone, inputs, launch):
    config = inputs.config(replicas=1, save_steps=4, **KEYS)
    stopped = launch(config, at=after({6: grow_to(2), 11: lambda run: run.stop()}))
    resumed = launch(config, stopped.folder)
    assert_same_result(resumed, alone)
    assert len(resumed.snapshots_loaded) == 2


def test_it_learns_and_the_metrics_count_the_real_bytes(alone):
    first, last = alone.folder.rows("evaluations")
    assert last["loss"] < first["loss"]
    row = alone.folder.last("steps")
    slope_bytes = row["directions"] // 4 + row["directions"] // 128
    assert 0 < row["received"] / (16 * 4) - slope_bytes < 50 and 0 < row["sent"] / 16 - slope_bytes < 150
    assert 0 < row["gradient_rms"] < 1 and row["nonfinite"] == 0


@pytest.mark.slow
def test_four_replicas_with_kills_give_the_ledger_of_one(alone, inputs, launch):
    actions = {5: grow_to(4), 8: lambda run: kill(run, "r3"), 11: lambda run: kill(run, "r2")}
    ran = launch(inputs.config(replicas=1, **KEYS), at=after(actions))
    assert_same_result(ran, alone)
    assert max(row["replicas"] for row in ran.folder.rows("steps")) == 4


@pytest.mark.slow
def test_passes_that_are_added_as_they_arrive_give_the_commits_of_one_process(inputs, launch):
    config = inputs.config(**KEYS | {"replicas": 2, "batch_size": 8, "per_pass_batch_size": 1, "max_steps": 4})
    with launch(config).folder.store.open_ledger() as ledger:
        in_one_process = LocalRun(config).updates(ledger.genesis)
        assert list(ledger.commits()) == [update.commit for update in in_one_process]


@pytest.mark.slow
def test_weight_stores_go_on_from_each_others_snapshots(alone, inputs, launch):
    def config(**memory):
        return inputs.config(replicas=1, save_steps=4, memory=memory, **KEYS)

    ran = launch(config(kind="streamed"), at=after({6: lambda run: run.stop()}))
    launch(config(kind="zero3", shards=2), ran.folder, at=after({14: lambda run: run.stop()}))
    ran = launch(config(), ran.folder)
    assert_same_result(ran, alone)
    assert ran.snapshots_loaded == [4, 12]


@pytest.mark.slow
def test_two_ranks_give_the_resident_ledger_in_bfloat16(inputs, launch):
    keys = {**KEYS, "replicas": 1, "dtype": "bfloat16", "max_steps": 4}
    sharded = launch(inputs.config(memory={"kind": "zero3", "shards": 2}, **keys))
    resident = launch(inputs.config(**keys))
    assert_same_result(sharded, resident)
    assert sharded.folder.last("evaluations") == resident.folder.last("evaluations")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["wrong_slopes", "diverged"])
def test_the_steps_of_a_faulty_replica_are_computed_again(fault, alone, inputs, launch):
    def damage_moments(actor):
        actor.replica.moments["first"].neg_()

    async def disturb(coordinator):
        (actor,) = coordinator.fleet._replicas["r1"].actors
        await actor.__ray_call__.remote(negate_slopes if fault == "wrong_slopes" else damage_moments)

    config = inputs.config(replicas=3, check_share=0.5 if fault == "wrong_slopes" else 0.0, **KEYS)
    ran = launch(config, at=after({1: grow_to(3), 5: disturb}))
    assert_same_result(ran, alone)
    assert getattr(ran.coordinator.state.counters, fault) == 1


@pytest.mark.slow
def test_another_coordinator_goes_on_with_the_optimizers_step(inputs, launch):
    config = inputs.config(replicas=1, **{**KEYS, "max_steps": 100_000})
    seen = {}

    def show(folder, status):
        if status.state == "running" and status.progress.step > 2 and not seen:
            seen["killed"] = os.kill(folder.read_state()["pid"], signal.SIGKILL)
        elif status.state == "running" and status.faults["takeovers"] and "stopped" not in seen:
            taken_over_at = seen.setdefault("step", status.progress.step)
            if status.progress.step > taken_over_at:
                seen["stopped"] = Run(str(folder.path)).stop()

    with supervised(config, show) as (folder, supervisor):
        finish = supervisor.run()
    undisturbed = launch(config.model_copy(update={"max_steps": finish.step}))
    assert undisturbed.ledger == (folder.ledger / "commits.bin").read_bytes()


@pytest.mark.slow
def test_a_search_finds_the_rate_that_learns(inputs, pool, tmp_path):
    config = inputs.config(replicas=1, eval_steps=4, load_best_model_at_end=True, **KEYS)
    trials = [Trial(rate, config.epsilon) for rate in (1e-7, 3e-3, 1e-6)]
    assert halve(trials, 4, Search(config, tmp_path, pool, Console(quiet=True)).run)[0].trial == trials[1]
