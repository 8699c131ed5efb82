"""Episodes on a real Ray: kills, shards and crashing environments do not change the ledger, and vLLM plays them."""

import os

import pytest

from launch.results.evaluate import show_answers
from launch.terminal.view import facts
from tests.support.paths import VLLM
from tests.support.ray_recipes import POLICY, task
from tests.support.ray_runs import after, assert_same_result, grow_to, kill
from tests.support.tiny_models import make_model

pytestmark = pytest.mark.slow

FUNCTIONS = "tests.support.episode_functions"


def config(inputs, environment="Fickle", engine="transformers", **keys):
    rows = task(inputs, "")["prompts"]
    game = {"kind": "reward", "prompts": rows, "eval": rows, "environment": f"{FUNCTIONS}:{environment}"}
    game |= {"max_turns": 3, "max_new_tokens": 4, "max_length": 48, "samples": 4, "engine": engine}
    return inputs.config(**{**POLICY, "task": game, "replicas": 1, "max_steps": 6, **keys})


@pytest.fixture(scope="module")
def alone(inputs, launch):
    return launch(config(inputs))


@pytest.mark.release
def test_two_replicas_with_a_kill_give_the_ledger_of_one(alone, inputs, launch):
    ran = launch(config(inputs, check_share=0.5), at=after({1: grow_to(2), 3: lambda run: kill(run, "r0")}))
    assert_same_result(ran, alone)
    counters = ran.coordinator.state.counters
    assert (counters.lost, counters.wrong_slopes) == (1, 0)


@pytest.mark.release
def test_two_shards_give_the_resident_ledger(alone, inputs, launch):
    assert_same_result(launch(config(inputs, memory={"kind": "zero3", "shards": 2})), alone)


@pytest.mark.release
def test_the_user_sees_turns_errors_and_whole_episodes(alone, capsys):
    rows = list(alone.folder.rows("steps"))
    assert all(1 <= row["turns"] <= 3 and row["tool_seconds"] > 0 for row in rows)
    assert any(row["tool_errors"] and row["gradient_rms"] for row in rows)
    assert alone.logged("Fickle.step", "ended its process")
    samples = [sample for family in alone.coordinator.exporter.registry.collect() for sample in family.samples]
    metrics = {sample.name: sample.value for sample in samples}
    for column in ("turns", "tool_errors", "tool_seconds"):
        assert metrics[f"zoray_episode_{column}"] == rows[-1][column]
    assert f"{rows[-1]['turns']:.1f} turns" in str(facts(alone.coordinator.progress()))
    show_answers(str(alone.folder.path), 4, "runs")
    shown = capsys.readouterr().out
    assert "assistant: " in shown and "user: " in shown


@pytest.mark.skipif(
    not (VLLM.exists() or "ZORAY_VLLM_PYTHON" in os.environ), reason="there is no vLLM here: `make vllm` installs it"
)
def test_vllm_plays_episodes_with_the_current_adapter(inputs, launch, tmp_path):
    sizes = {"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
    model = str(make_model("llama", tmp_path, **sizes))
    results = []

    def compare(actor):
        """Return how far vLLM's log-probabilities are from torch's, with the adapter and without, and the turns."""
        rows = actor.joined.worker.recipe.source.samples(actor.joined.replica, 0, actor.loaded.task.batch([0, 1])).rows
        with actor.joined.replica.prepared_runner.inference() as losses_of:
            both = losses_of(rows.batch).by_token, rows.reference
        gaps = [float((costs + rows.sampled).abs().max()) for costs in both]
        return *gaps, max(episode.sums.turns for episode in actor.loaded.task.objective.scoring.latest)

    async def ask(coordinator):
        (replica,) = coordinator.fleet.links.values()
        results.append(await replica.actors[0].__ray_call__.remote(compare))

    keys = {"model": model, "max_steps": 8, "learning_rate": 0.02, "beta": 0.001}
    ran = launch(config(inputs, "Game", "vllm", **keys), at=after({6: ask}))
    assert ran.finish.reason == "done", ran.log
    ((from_current, from_base, turns),) = results
    assert from_current < 1e-3 and from_base > 0.02 and turns == 3
