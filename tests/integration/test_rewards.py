"""Runs that learn from rewards, on a real Ray: kills change nothing, failures are left out, and vLLM finds the same."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from psutil import Process

from actors.replica.yielding import serving_request
from launch.terminal.view import facts
from tests.support.paths import VLLM
from tests.support.ray_recipes import POLICY, task
from tests.support.ray_runs import Inputs, Launch, after, assert_same_result, kill, until, until_active
from tests.support.tiny_models import make_model

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize(
    ("sampling", "trainable"),
    [({}, "full"), ({"temperature": 1.0, "samples": 2}, "core")],
)
def test_neither_replicas_nor_kills_nor_a_stop_change_what_is_learned(
    sampling: dict[str, Any], trainable: str, inputs: Inputs, launch: Launch
) -> None:
    rewarded = {**task(inputs, "variety"), **sampling}
    keys = {"task": rewarded, "directions": 8, "directions_per_pass": 2, "epsilon": 1e-2, "trainable": trainable}
    keys["method"] = "evolution"
    alone = launch(inputs.config(replicas=1, **keys))

    async def wait_and_kill(coordinator: Any) -> None:
        await until_active(coordinator, 2)
        kill(coordinator, "r0")

    actions = {2: wait_and_kill, 4: lambda run: run.stop()}
    stopped = launch(inputs.config(replicas=2, **keys), at=after(actions))
    assert stopped.finish.reason == "stopped" and alone.ledger.startswith(stopped.ledger)
    assert_same_result(launch(inputs.config(replicas=1, **keys), stopped.folder), alone)
    assert any(row["gradient_rms"] for row in alone.folder.rows("steps"))


@pytest.mark.release
def test_endless_requests_pause_a_run_and_change_nothing(inputs: Inputs, launch: Launch) -> None:
    config = inputs.config(replicas=1)
    paused: list[float] = []
    alone = launch(config)

    async def note(coordinator: Any) -> None:
        (replica,) = coordinator.fleet.links.values()
        paused.append(await replica.actors[0].__ray_call__.remote(lambda actor: actor.joined._yielding._paused))

    def request(coordinator: Any) -> None:
        requests.enter_context(serving_request(coordinator.training.ledger.genesis))

    with ExitStack() as requests:
        assert_same_result(launch(config, at=after({1: note, 2: request, 4: note})), alone)
    assert paused[0] == 0 < paused[1]


def test_rewards_that_fail_are_left_out_and_logged(inputs: Inputs, launch: Launch) -> None:
    async def report(coordinator: Any) -> None:
        coordinator.fleet.ask_for_reports()
        await until(lambda: coordinator.progress().answers)

    adapter = {"lora": {"r": 1}}
    config = inputs.config(
        replicas=1, method="evolution", task=task(inputs, "sometimes"), directions=8, trainable=adapter, epsilon=0.3
    )
    ran = launch(config, at=after({6: report}))
    assert ran.finish.reason == "done", ran.log
    assert ran.logged("reward", "ValueError: not this one")
    families = ran.coordinator.exporter.registry.collect()
    metrics = {sample.name: sample.value for family in families for sample in family.samples}
    assert metrics["zoray_failed_rewards_total"] > 0 and 0 < metrics["zoray_reward"] <= 1
    shown = dict(facts(ran.coordinator.progress()))
    best, worst = (next(text for label, text in shown.items() if word in label) for word in ("best", "worst"))
    assert "reward" in shown and best >= worst


def test_a_reward_that_returns_text_ends_the_run_with_one_message(inputs: Inputs, launch: Launch) -> None:
    ran = launch(inputs.config(replicas=2, method="evolution", task=task(inputs, "text"), directions_per_pass=2))
    assert ran.finish.reason == "failed"
    warnings = ran.coordinator.progress().warnings
    of_the_inputs = ("not used: judge", "calibrated", "<unk>")  # the tiny tokenizer knows few words
    assert [text for text in warnings if not any(cause in text for cause in of_the_inputs)] == []
    assert "'xx" in ran.finish.text and "number" in ran.finish.advice


@pytest.mark.release
def test_a_run_goes_on_when_its_reward_is_fixed(inputs: Inputs, launch: Launch) -> None:
    (inputs.folder / "judge").unlink(missing_ok=True)
    config = inputs.config(replicas=1, method="evolution", task=task(inputs, "with_judge"), max_steps=5, epsilon=1e-2)
    first = launch(config)
    assert first.finish.reason == "numerics" and "with_judge" in first.finish.text
    assert first.logged("Traceback", ".py:", "in with_judge")
    families = first.coordinator.exporter.registry.collect()
    assert any(sample.labels.get("reason") == "reward" for family in families for sample in family.samples)
    (inputs.folder / "judge").touch()
    again = launch(config, first.folder)
    assert again.finish.reason == "done"
    assert [row["nonfinite"] for row in again.folder.rows("steps")] == [0] * 5


@pytest.mark.skipif(not VLLM.exists(), reason="there is no vLLM here: `make vllm` installs it")
@pytest.mark.parametrize("adapters", [{"lora": {"r": 1, "target_modules": "all-linear"}}, "core", "calibrated"])
def test_vllm_finds_the_same_as_transformers_and_is_replaced_when_it_dies(
    adapters: Any, inputs: Inputs, launch: Launch, tmp_path: Path
) -> None:
    sizes = {"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
    keys = {
        "method": "evolution",
        "epsilon": 0.1,
        "learning_rate": 0.1,
        "max_steps": 3,
        "replicas": 1,
        "trainable": adapters,
    }
    if isinstance(adapters, str):
        del keys["epsilon"], keys["learning_rate"]
    keys["model"] = str(make_model("llama", tmp_path, **sizes))

    def kill_vllm(coordinator: Any) -> None:
        (replica,) = coordinator.fleet.handshake.replies.values()
        server = next(child for child in Process(replica.pids[0]).children() if "--enable-lora" in child.cmdline())
        os.killpg(server.pid, signal.SIGKILL)

    runs = [
        launch(inputs.config(task={**task(inputs, "variety"), "engine": engine}, **keys), at=after(actions))
        for engine, actions in (("transformers", {}), ("vllm", {2: kill_vllm}))
    ]
    losses = [[row["loss"] for row in ran.folder.rows("steps")] for ran in runs]
    assert losses[0] == pytest.approx(losses[1])
    assert runs[1].logged("r0", "vLLM") and runs[1].coordinator.state.counters.lost == 1


@pytest.mark.skipif(not VLLM.exists(), reason="there is no vLLM here: `make vllm` installs it")
def test_vllm_samples_for_a_policy_gradient_with_the_current_adapter(inputs, launch, tmp_path):
    sizes = {"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
    rewarded = {**task(inputs, "variety"), "engine": "vllm", "temperature": 0.7}
    keys = {**POLICY, "max_steps": 24, "batch_size": 4, "per_pass_batch_size": 4, "learning_rate": 0.02, "beta": 0.001}
    gaps = []

    def compare(actor):
        """Return how far vLLM's log-probabilities are from torch's, with the adapter and without."""
        rows = actor.joined.worker.recipe.source.samples(actor.joined.replica, 0, actor.loaded.task.batch([0, 1])).rows
        with actor.joined.replica.prepared_runner.inference() as losses_of:
            both = losses_of(rows.batch).by_token, rows.reference
        return [float((costs + rows.sampled).abs().max()) for costs in both]

    async def ask(coordinator):
        (replica,) = coordinator.fleet.links.values()
        gaps.append(await replica.actors[0].__ray_call__.remote(compare))

    config = inputs.config(model=str(make_model("llama", tmp_path, **sizes)), task=rewarded, replicas=1, **keys)
    ran = launch(config, at=after({12: ask}))
    assert ran.finish.reason == "done", ran.log
    ((from_current, from_base),) = gaps
    assert from_current < 1e-3 and from_base > 0.05
    assert all(row["entropy"] > 0 and row["gradient_rms"] > 0 for row in ran.folder.rows("steps"))
