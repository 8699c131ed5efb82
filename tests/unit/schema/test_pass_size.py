"""On GPUs a replica samples its share of a step as one pass. A run keeps that size, and splits it if it must."""

import gc

import pytest
import torch
import yaml

from actors.storage.scaling import idle_warning, with_growth
from launch.training.repeat import _as_begun
from tests.support.continuing import begun_run
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.policy_gradient import start_with_rewards
from tests.support.prompts import opened
from tests.support.reward_tasks import ROWS, TASK
from tests.support.tensor_sizes import SHAPES
from zoray.config import load
from zoray.errors import RunError
from zoray.run_file.load import RunFile, dump
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.step.loading.activations import pass_bytes
from zoray.step.pacing.pace import Pacing

REWARDS = {"model": "m", "max_steps": 9, "gpus_per_replica": 1, "task": TASK | {"train": "t"}}
SPSA = REWARDS | {"method": "evolution"}
GRPO = REWARDS | {"optimizer": "adamw", "batch_size": 16}
VLLM = SPSA | {"task": SPSA["task"] | {"engine": "vllm"}, "trainable": {"lora": {"r": 16}}}
GENERATION = {"kind": "generation", "train": "t", "prompt": "{question}", "answer": "answer"}


@pytest.mark.parametrize(
    ("keys", "size"),
    [
        (GRPO, 8),
        (GRPO | {"replicas": 1}, 16),
        (GRPO | {"replicas": 3}, 6),
        (GRPO | {"replicas": 64}, 2),
        (GRPO | {"replicas": 1, "batch_size": 40}, 20),
        (GRPO | {"replicas": 1, "grow": "noise"}, 8),
        (GRPO | {"batch_size": {0: 16, 5: 64}}, 8),
        (GRPO | {"per_pass_batch_size": None}, 8),
        (GRPO | {"per_pass_batch_size": 2}, 2),
        (GRPO | {"gpus_per_replica": 0}, 2),
        (GRPO | {"aggregation": "median"}, 2),
        (GRPO | {"memory": {"kind": "zero3", "shards": 2}}, 2),
        (GRPO | {"replicas": 1, "task": {"kind": "causal_lm", "train": "t"}}, 8),
        (SPSA, 16),
        (SPSA | {"replicas": 1}, 32),
        (SPSA | {"directions": 1024}, 32),
        (SPSA | {"memory": {"max_tokens": 4096}}, 8),
        (SPSA | {"gpus_per_replica": 0}, 8),
        (VLLM | {"replicas": 1, "directions": 256}, 16),
        (REWARDS | {"replicas": 1, "trainable": "calibrated", "task": GENERATION}, 8),
    ],
)
def test_the_default(keys, size):
    config = RunConfig(**keys)
    assert config.plan.pass_width == size and RunConfig.model_validate(config.model_dump()) == config


def test_a_stored_run_keeps_it_with_other_replicas_and_grows_by_whole_passes(tmp_path):
    config = RunConfig(**GRPO, learning_rate=1e-4, max_batch_size=64)
    assert fixed_keys(config)["per_pass_batch_size"] == 8
    (tmp_path / "config.yaml").write_text(dump(config))
    for overrides in (["replicas=8"], ["replicas=1", "gpus_per_replica=0"]):
        assert load(tmp_path / "config.yaml", overrides, stored=True).per_pass_batch_size == 8
    assert "--grow" in idle_warning(config, 8)
    grown = with_growth(config.model_copy(update={"replicas": 8}), True)
    assert grown.per_pass_batch_size == 8 and Pacing.of(grown).stride(1, None, 8).extent.size == 64


@pytest.mark.parametrize("is_rendered", [False, True])
def test_or_resume_keeps_it(tmp_path, capsys, is_rendered):
    (tmp_path / "rows.jsonl").write_text('{"prompt": "the"}\n')
    path = tmp_path / "run.yaml"
    keys = {"model": str(MODEL), "task": TASK | {"train": "rows.jsonl"}, "learning_rate": 1e-4}
    path.write_text(yaml.safe_dump(GRPO | keys))
    begun = load(path)
    folder = begun_run(begun, tmp_path)
    if is_rendered:
        path.write_text(dump(load(path, ["replicas=4"])))

    def resumed(*overrides):
        return _as_begun(folder, load(path, overrides), str(path), RunFile(path, overrides))

    config = resumed("replicas=4")
    assert (config.replicas, config.per_pass_batch_size) == (4, 8)
    assert "per_pass_batch_size of 8" in capsys.readouterr().err
    with pytest.MonkeyPatch.context() as patched, pytest.raises(RunError, match="would become 3"):
        patched.setattr("launch.training.repeat.how_to_continue", lambda folder: "")
        resumed("per_pass_batch_size=3")


@pytest.mark.parametrize(("keys", "rows"), [(GRPO, 64), (SPSA, 128)])
def test_the_plan_counts_the_cache_of_a_whole_pass(keys, rows):
    task = keys["task"] | {"max_new_tokens": 1024, "max_length": 1040}
    two, one = (pass_bytes(RunConfig(**keys | {"task": task, "replicas": count}), SHAPES) for count in (2, 1))
    cache = rows * 1024 * 32 * 2 * 4096 * 2
    assert cache < two < 1.2 * cache and one == 2 * two


@pytest.mark.slow
@pytest.mark.parametrize(("estimator", "rows"), [("backprop", 16), ("spsa", 32)])
def test_a_cache_that_does_not_fit_is_halved_and_gives_the_same_tokens(tmp_path, monkeypatch, estimator, rows):
    monkeypatch.setattr(gc, "collect", lambda: None)
    if estimator == "spsa":
        run = LocalRun(*opened(tmp_path, ROWS, TASK, trainable={"lora": {"r": 1}}))
    else:
        run = start_with_rewards(tmp_path, batch_size=4, per_pass_batch_size=4)
    worker = run.worker
    generator = run.task.objective.generator
    tokens = []
    widths = []

    def completion(generation, finish=generator._finish):
        tokens.append(generation.tokens)
        return finish(generation)

    def run_out(_, inputs, logits):
        if torch.is_grad_enabled():
            return
        widths.append(logits.shape[:-1].numel())
        if widths[-1] > rows:
            tokens.clear()
            raise torch.OutOfMemoryError("no more")

    generator._finish = completion
    worker.run_pass(0, 0)
    whole = sorted(tokens)
    with run.model.get_output_embeddings().register_forward_hook(run_out):
        worker.run_pass(0, 0)
    assert sorted(tokens) == whole and max(widths) == 2 * rows and widths.count(rows) >= 2
