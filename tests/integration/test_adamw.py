"""`optimizer: adamw` on a real Ray: the machines do not change its ledger."""

import pytest
from rich.console import Console

from benchmarks.support.liar import negate_slopes
from launch.training.tune import Search, Trial, halve
from tests.support.local_run import LocalRun
from tests.support.ray_recipes import ADAMW
from tests.support.ray_runs import after, assert_same_result, grow_to

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def alone(inputs, launch):
    return launch(inputs.config(replicas=1, **ADAMW))


@pytest.mark.release
def test_it_learns_and_the_metrics_count_the_real_bytes(alone):
    first, *_, last = alone.folder.rows("evaluations")
    assert last["loss"] < first["loss"]
    row = alone.folder.last("steps")
    slope_bytes = row["directions"] // 4 + row["directions"] // 128
    assert 0 < row["received"] / (16 * 4) - slope_bytes < 50 and 0 < row["sent"] / 16 - slope_bytes < 150
    assert 0 < row["gradient_rms"] < 1 and row["nonfinite"] == 0


@pytest.mark.release
def test_passes_that_are_added_as_they_arrive_give_the_commits_of_one_process(inputs, launch):
    config = inputs.config(**ADAMW | {"replicas": 2, "batch_size": 8, "per_pass_batch_size": 1, "max_steps": 4})
    with launch(config).folder.store.open_ledger() as ledger:
        in_one_process = LocalRun(config).updates(ledger.genesis)
        assert list(ledger.commits()) == [update.commit for update in in_one_process]


@pytest.mark.release
def test_two_ranks_give_the_resident_ledger_in_bfloat16(inputs, launch):
    keys = {**ADAMW, "replicas": 1, "dtype": "bfloat16", "max_steps": 4}
    sharded = launch(inputs.config(memory={"kind": "zero3", "shards": 2}, **keys))
    resident = launch(inputs.config(**keys))
    assert_same_result(sharded, resident)
    assert sharded.folder.last("evaluations") == resident.folder.last("evaluations")


@pytest.mark.release
@pytest.mark.parametrize("fault", ["wrong_slopes", "diverged"])
def test_the_steps_of_a_faulty_replica_are_computed_again(fault, alone, inputs, launch):
    def damage_moments(actor):
        actor.joined.replica.moments["first"].neg_()

    async def disturb(coordinator):
        (actor,) = coordinator.fleet.links["r1"].actors
        await actor.__ray_call__.remote(negate_slopes if fault == "wrong_slopes" else damage_moments)

    config = inputs.config(replicas=3, check_share=0.5 if fault == "wrong_slopes" else 0.0, **ADAMW)
    ran = launch(config, at=after({1: grow_to(3), 5: disturb}))
    assert_same_result(ran, alone)
    assert getattr(ran.coordinator.state.counters, fault) == 1


@pytest.mark.release
def test_a_search_finds_the_rate_that_learns(inputs, pool, tmp_path):
    config = inputs.config(replicas=1, eval_steps=4, load_best_model_at_end=True, **ADAMW)
    trials = [Trial(rate, config.epsilon) for rate in (1e-7, 3e-3, 1e-6)]
    assert halve(trials, 4, Search(config, tmp_path, pool, Console(quiet=True)).run)[0].trial == trials[1]
    assert not list(tmp_path.rglob("snapshot.json"))
