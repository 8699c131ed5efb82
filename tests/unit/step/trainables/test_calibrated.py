"""Calibrated adapters: their factor A, what they learn without a backward pass, and the adapter that they leave."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import peft
import pytest
import torch
import transformers
from pydantic import ValidationError
from safetensors.torch import load as load_bytes
from safetensors.torch import load_file, save

from launch.results.export import export
from launch.results.verify import verify
from tests.support.local_run import LocalRun
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import SENTENCES, make_model
from zoray.errors import DataError, RunError
from zoray.generation.completion import Completion
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.step.loading.load import load_model, load_placed, make_replica, make_trainable_file
from zoray.step.loading.task import load_task
from zoray.step.trainables import calibration
from zoray.step.trainables.calibrated_layers import output_projections
from zoray.step.trainables.discriminants import class_directions, input_directions
from zoray.system import pulse

DEFAULTS = dict.fromkeys(["method", "learning_rate", "directions", "per_direction_batch_size"])
SHORT = DEFAULTS | {"trainable": {"calibrated": {"r": 4, "examples": 12}}, "directions": 8, "max_steps": 2}
REWARD = {"prompt": "{text}", "reward": "tests.support.reward_functions:variety", "max_new_tokens": 4, "max_length": 32}
WORDS = {"prompt": "{text}", "label_words": {"bad": " dull", "good": " warm"}, "max_length": 32}
TOKENS = torch.arange(6, 14)[None]


def configured(**keys: Any) -> RunConfig:
    task = keys.pop("task", {"kind": "causal_lm"})
    return RunConfig.model_validate({"model": "m", "trainable": "calibrated", "task": {"train": "t", **task}, **keys})


def trained(model: torch.nn.Module) -> set[str]:
    return {name for name, parameter in model.named_parameters() if parameter.requires_grad}


# The factor A


def test_the_first_row_tells_the_labels_apart_and_only_the_last_shifts_all_examples() -> None:
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(400)[:, None] % 2
    inputs = 0.1 * torch.randn(400, 40, generator=generator)
    inputs[:, 0] += 30  # what all inputs have in common
    inputs[:, 1] += 3 * torch.randn(400, generator=generator)  # their leading direction, which says nothing
    inputs[:, 2] += labels[:, 0] - 0.5
    rows, sizes = input_directions(inputs[:200], labels[:200], 4)
    outputs = inputs[200:] @ rows.t()
    assert torch.corrcoef(torch.stack([outputs[:, 0], labels[200:, 0]]))[0, 1].abs() > 0.9
    assert torch.cosine_similarity(rows[1], torch.eye(40)[1], dim=0).abs() > 0.95
    assert outputs.mean(0).abs()[:3].max() < 0.25 and outputs[:, 3].mean() == pytest.approx(1, abs=0.01)
    assert sizes[0] > 2 * sizes[3] > 0


def test_the_rows_of_a_classification_ignore_a_huge_first_token() -> None:
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(200)[:, None] % 2
    inputs = 1 + 0.3 * torch.randn(200, 40, generator=generator)
    inputs[:, 2] += 3 * labels[:, 0]
    others = torch.randn(9, 40, generator=generator)
    others[0] *= 1000
    assert (input_directions(inputs, labels, 4)[0] @ others[0]).abs().max() > 100
    rows, _ = class_directions(inputs, labels, others, 4)
    assert (rows @ others[0]).abs().max() < 1
    assert torch.corrcoef(torch.stack([inputs @ rows[0], labels[:, 0]]))[0, 1].abs() > 0.9
    assert class_directions(inputs, labels, others[:0], 4)[0].isfinite().all()


@pytest.mark.parametrize(("tokens", "rank", "rows"), [(1, 8, 1), (3, 8, 3), (50, 1, 1)])
def test_few_inputs_give_few_rows(tokens: int, rank: int, rows: int) -> None:
    inputs = torch.randn(tokens, 16, generator=torch.Generator().manual_seed(0)).repeat(2, 1) + 1
    found, sizes = input_directions(inputs, torch.zeros(len(inputs), 1), rank)
    assert len(found) == len(sizes) == rows and found.isfinite().all()


@pytest.mark.slow
def test_the_factors_come_from_the_positions_that_predict_a_label(tmp_path: Path) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text((json.dumps({"start": "the film is", "text": "good"}) + "\n") * 8)
    base = str(make_model("llama", tmp_path, num_hidden_layers=3))
    task = {"prompt": "{start}", "train": str(data), "eval": None}
    factors = load_bytes(LocalRun(load(write_config(tmp_path, base=base, task=task, **SHORT))).trainable_file)
    layers = ("self_attn.o_proj", "mlp.down_proj")
    assert factors.keys() == {f"model.layers.{block}.{layer}" for block in (1, 2) for layer in layers}
    assert all(factor.any(1).sum() == 2 for factor in factors.values()), "the answer's position, and that of its end"


def test_each_factor_counts_as_progress() -> None:
    """They are computed on the CPU, whose time does not count beside a GPU."""
    before = pulse.count()
    calibration._factor(SimpleNamespace(layer=torch.nn.Linear(4, 4)), SimpleNamespace(inputs=[]), 2, True, False)
    assert pulse.count() > before


def test_a_block_that_lists_its_parts_has_an_adapter_in_each() -> None:
    with torch.device("meta"):
        model = transformers.T5ForConditionalGeneration(transformers.T5Config(num_layers=1))
    parts = ("0.SelfAttention.o", "1.EncDecAttention.o", "2.DenseReluDense.wo")
    assert list(output_projections(model)) == [f"decoder.block.0.layer.{part}" for part in parts]


@pytest.mark.slow
@pytest.mark.parametrize(("model", "dtype"), [("gpt2", "float32"), ("opt", "float16"), ("gemma", "bfloat16")])
def test_slopes_have_the_same_size_in_any_model(model: str, dtype: str, tmp_path: Path) -> None:
    base = str(make_model(model, tmp_path, initializer_range=0.3, init_std=0.3))
    run = LocalRun(load(write_config(tmp_path, base=base, dtype=dtype, **SHORT)))
    batches = [run.task.batch([row]) for row in range(24)] * 10  # the size of fewer slopes varies by a third
    probes = run.replica.run_pass(0, range(len(batches)), batches, run.config.epsilon)
    tokens = torch.tensor([(batch["labels"][:, 1:] >= 0).sum() for batch in batches])
    assert 50 < (torch.tensor([probe.slope for probe in probes]).square() * tokens).mean().sqrt() < 200


@pytest.mark.slow
def test_a_large_hidden_state_does_not_overflow_float16(tmp_path: Path) -> None:
    base = make_model("llama", tmp_path)
    weights = load_file(base / "model.safetensors")
    for name, weight in weights.items():
        weight *= 2**16 if name.endswith(("embed_tokens.weight", "o_proj.weight", "down_proj.weight")) else 1
    (base / "model.safetensors").write_bytes(save(weights, {"format": "pt"}))
    run = LocalRun(load(write_config(tmp_path, base=str(base), dtype="float16", **SHORT)))
    slopes = [probe.slope for probe in run.worker.run_pass(0, 0).probes(0, 0)]
    assert any(slopes) and all(abs(slope) < 1000 for slope in slopes)


@pytest.mark.slow
def test_a_flat_loss_does_not_make_steps_ever_longer(tmp_path: Path) -> None:
    run = LocalRun(load(write_config(tmp_path, **SHORT)))
    files = []
    for size in (1e-2, 1e-3):
        run.model.get_base_model().transformer.ln_f.weight.data.fill_(size)
        files.append(make_trainable_file(run.config, run.model, run.task))
    assert files[0] == files[1]


@pytest.mark.slow
def test_a_file_that_does_not_fit_and_data_without_a_slope_are_refused(tmp_path: Path) -> None:
    run = LocalRun(load(write_config(tmp_path, **SHORT)))
    factors = load_bytes(run.trainable_file)
    name, factor = factors.popitem()
    for file in (b"", save(factors), save(factors | {name: factor[1:]}), save(factors | {name: factor / 0})):
        with pytest.raises(RunError, match=r"core\.safetensors"):
            make_replica(run.config, load_model(run.config), file)
    model = load_model(run.config)
    model.get_base_model().transformer.ln_f.weight.data.zero_()
    with pytest.raises(DataError, match="loss does not change"):
        make_trainable_file(run.config, model, run.task)


@pytest.mark.slow
def test_a_classifier_is_refused_if_only_its_head_gets_a_factor(tmp_path: Path) -> None:
    config = load(write_config(tmp_path, "llama", "classification", **SHORT))
    model = load_model(config, num_labels=2)
    for name, weight in model.named_parameters():
        if "v_proj" in name or "up_proj" in name:
            weight.data.zero_()
    with pytest.raises(DataError, match="inputs are 0"):
        make_trainable_file(config, model, load_task(config, load_tokenizer(config)))


# Runs


@pytest.mark.every(6)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "kind", "task", "auto"),
    [
        ("llama", "causal_lm", {}, "CausalLM"),
        ("gpt2", "classification", WORDS, "CausalLM"),
        ("roberta", "classification", {}, "SequenceClassification"),
        ("llama", "classification", {}, "SequenceClassification"),
        (
            "t5",
            "generation",
            {"prompt": "{text}", "answer": "text", "max_new_tokens": 2, "max_length": 32},
            "Seq2SeqLM",
        ),
    ],
)
def test_a_run_learns_without_a_backward_pass_and_leaves_an_ordinary_adapter(
    model: str, kind: str, task: dict[str, Any], auto: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(torch.autograd, "backward")
    monkeypatch.delattr(torch.autograd, "grad")
    data = tmp_path / "rows.jsonl"
    rows = [{"text": text, "label": "good" if "good" in text else "bad"} for text in SENTENCES[4:6]]
    data.write_text("".join(json.dumps(row) + "\n" for row in rows * 4))
    task = {"train": str(data), "eval": str(data), "score_trained_rows": True, **task}
    base = None
    if model == "roberta":  # with smaller random weights, the first token hardly sees the others
        base = str(make_model(model, tmp_path, head="classification", initializer_range=0.3))
    run = build_run(tmp_path, model, kind, base=base, task=task, **SHORT | {"directions": 16, "max_steps": 4})
    assert run.evaluations[4].loss < run.evaluations[0].loss and run.replica.self_check.by_row
    assert all(".lora_B." in name or name.endswith(".B.weight") for name in trained(run.model))
    verify("tiny", run.output_dir)
    for name in ("adapter", "merged"):
        export("tiny", str(tmp_path / name), None, name == "adapter", run.output_dir)
    loader = getattr(transformers, f"AutoModelFor{auto}")
    inputs = {"input_ids": TOKENS} | ({"decoder_input_ids": TOKENS} if model == "t5" else {})
    adapted = peft.PeftModel.from_pretrained(loader.from_pretrained(run.config.model), tmp_path / "adapter")
    for exported in (adapted, loader.from_pretrained(tmp_path / "merged")):
        torch.testing.assert_close(exported(**inputs).logits, run.model(**inputs).logits, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_the_adapter_of_a_classifier_has_the_pooler_that_the_checkpoint_lacks(tmp_path: Path) -> None:
    base = str(make_model("bert", tmp_path, head="masked_lm"))
    run = build_run(tmp_path, "bert", "classification", base=base, **SHORT)
    export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
    plain = transformers.AutoModelForSequenceClassification.from_pretrained(base)
    adapted = peft.PeftModel.from_pretrained(plain, tmp_path / "adapter")
    torch.testing.assert_close(adapted(TOKENS).logits, run.model(TOKENS).logits, atol=1e-4, rtol=1e-4)


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "task"), [("causal_lm", {}), ("reward", REWARD)])
def test_adamw_starts_from_the_factors_and_trains_them(kind: str, task: dict[str, Any], tmp_path: Path) -> None:
    run = build_run(tmp_path, "llama", kind, task=task, optimizer="adamw", trainable=SHORT["trainable"], max_steps=3)
    for name, first in load_file(run.folder.path / "core.safetensors").items():
        last = run.model.get_base_model().get_submodule(name).lora_A["default"].weight
        assert 0 < (last - first).norm() < first.float().norm() / 2
    verify("tiny", run.output_dir)


@pytest.mark.slow
def test_adamw_trains_the_whole_rank_if_the_examples_have_fewer_directions(tmp_path: Path) -> None:
    trainable = {"calibrated": {"r": 16, "examples": 1}}
    run = LocalRun(load(write_config(tmp_path, "llama", optimizer="adamw", trainable=trainable, max_steps=1)))
    list(run.steps())
    assert all(weight.any(0).all() for name, weight in run.model.named_parameters() if ".lora_B." in name)


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"quantization": {"bits": 4}}, {"kind": "reward", "task": REWARD}], ids=str)
def test_a_streamed_replica_calibrates_as_a_resident_one(keys: dict[str, Any], tmp_path: Path) -> None:
    base = str(make_model("llama", tmp_path, hidden_size=64, intermediate_size=128, head_dim=16))
    results = []
    for kind in ("resident", "streamed"):
        config = load(write_config(tmp_path, base=base, memory={"kind": kind}, **SHORT, **keys))
        task = load_task(config, load_tokenizer(config))
        model, memory = load_placed(config)
        file = make_trainable_file(config, model, task, memory)
        replica = make_replica(config, model, file, task.objective, memory)
        probes = replica.run_pass(0, range(4), [task.batch([0, 1])] * 4, 0.1)
        assert any(probe.slope for probe in probes)
        results.append((file, replica.base_digest(), probes))
    assert results[0] == results[1]


@pytest.mark.slow
def test_vllm_gets_the_factors_with_each_adapter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that notes its adapters stands for vLLM."""
    seen = []

    class Server:
        folder = tmp_path
        loaded = staticmethod(nullcontext)

        def completions(self, adapters: Any, rows: Any, *_: Any) -> Any:
            seen.extend(load_file(folder / "adapter_model.safetensors") for folder in adapters)
            texts = {row: "aab"[: 1 + 2 * (adapter % 2)] for row, (adapter, _, _) in rows.items()}
            yield {row: Completion(text, [7], [], False) for row, text in texts.items()}

    monkeypatch.setattr("zoray.step.engines.vllm_server.VllmServer", lambda *_: Server())
    run = LocalRun(load(write_config(tmp_path, "llama", "reward", task=REWARD | {"engine": "vllm"}, **SHORT)))
    assert all(any(commit.coefficients) for commit in run.steps())
    for name, factor in load_bytes(run.trainable_file).items():
        assert factor.any() and torch.equal(seen[-1][f"base_model.model.{name}.lora_A.weight"], factor.float())
        assert seen[-1][f"base_model.model.{name}.lora_B.weight"].any()


# Keys


def test_longer_runs_have_a_lower_rate_and_more_directions_a_higher_one() -> None:
    rates = [configured(max_steps=steps).learning_rate for steps in (8, 64, 256, 6400)]
    assert rates == [0.014, 0.014, 0.007, 0.0014]
    assert configured(max_steps=256, directions=256).learning_rate == 0.014
    config = configured(max_steps=8)
    assert config.method == "grouped" and RunConfig.model_validate(config.model_dump(mode="json")) == config


@pytest.mark.parametrize(
    "keys",
    [
        {"privacy": {"epsilon": 3, "delta": 1e-5}},
        {"privacy": {"epsilon": 3, "delta": 1e-5}, "optimizer": "adamw"},
        {"sites": {"north": {"train": "t"}}, "task": {"kind": "causal_lm", "train": None}},
    ],
)
def test_hidden_data_are_not_calibrated_on(keys: dict[str, Any]) -> None:
    with pytest.raises(ValidationError, match="features of rows"):
        configured(max_steps=1, **keys)
