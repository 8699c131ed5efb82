"""Policy gradients on a real Ray, where a user sees what happens, and DPO on shards. test_pairs.py has the faults."""

import json

import pytest

from launch.terminal.view import facts
from tests.support.ray_recipes import REWARDS, policy_config, task
from tests.support.ray_runs import after, assert_same_result, until

pytestmark = pytest.mark.slow

SHARDED = {"kind": "zero3", "shards": 2}


@pytest.fixture(scope="module")
def alone(inputs, launch):
    async def report(coordinator):
        coordinator.fleet.ask_for_reports()
        await until(lambda: coordinator.progress().answers)

    return launch(policy_config(inputs), at=after({5: report}))


def test_the_table_the_metrics_and_the_terminal_describe_the_completions(alone):
    rows = list(alone.folder.rows("steps"))
    for row in rows:
        assert sum(row[f"reward/{name}"] for name in REWARDS) == pytest.approx(-row["loss"])
        assert row["no_signal_share"] >= 0.5 and 1 <= row["completion_length"] <= 5 and row["entropy"] > 0
    assert any("best_completion" in row for row in rows) and any(row["gradient_rms"] for row in rows)
    samples = [sample for family in alone.coordinator.exporter.registry.collect() for sample in family.samples]
    metrics = {(sample.name, sample.labels.get("function")): sample.value for sample in samples}
    assert metrics["zoray_function_reward", REWARDS[1]] == pytest.approx(0.1)
    assert metrics["zoray_groups_without_signal_ratio", None] == rows[-1]["no_signal_share"]
    assert metrics["zoray_cut_completions_ratio", None] == rows[-1]["cut_share"]
    assert metrics["zoray_sample_reward", None] >= 0.1
    shown = str(facts(alone.coordinator.progress()))
    assert f"{REWARDS[1]} 0.100" in shown and f"{rows[-1]['entropy']:.2f}" in shown


def test_a_run_without_any_signal_fails(inputs, launch):
    ran = launch(policy_config(inputs, task=task(inputs, "same")))
    assert ran.finish.reason == "numerics" and "num_generations" in ran.finish.advice


@pytest.mark.release
def test_dpo_on_two_shards_gives_the_resident_ledger(inputs, launch):
    path = inputs.folder / "pairs.jsonl"
    rows = [{"prompt": f"{word} film was", "chosen": " good", "rejected": " not good"} for word in ("the", "a", "no")]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    pairs = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
    keys = {
        "task": {**pairs, "train": str(path), "eval": str(path), "score_trained_rows": True, "max_length": 32},
        "loss": "dpo",
        "batch_size": 2,
    }
    resident = launch(policy_config(inputs, **keys))
    assert_same_result(launch(policy_config(inputs, memory=SHARDED, **keys)), resident)
    assert resident.folder.last("evaluations")["accuracy"] == 1
