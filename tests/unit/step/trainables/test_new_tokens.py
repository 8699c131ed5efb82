"""Tokens that were added to a trained model are found, trained and exported."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoTokenizer

from tests.support.families import TOKEN_IDS, check_exports, exported, load_plain, logits
from tests.support.paths import MODEL
from tests.support.run_builder import BuiltRun, build_run, write_config
from tests.support.tiny_models import make_model
from zoray.errors import ConfigError
from zoray.model.replica import Replica
from zoray.run_file.load import load
from zoray.shards.streamed import Streamed
from zoray.step.loading.load import load_model
from zoray.step.trainables.new_tokens import add_token_rows, untrained_rows

TRAINED_MODEL = MODEL
SHORT: dict[str, Any] = {"max_steps": 1, "max_eval_samples": 2}
NAMED: dict[str, Any] = {"trainable_tokens": ["the", "a", "fox"], **SHORT}
ANSWERS = {"Is the sea wet?": "<yes>", "Can a stone sing?": "<no>"}


def run_on_new_tokens(folder: Path, mean_resizing: bool = True, **keys: Any) -> BuiltRun:
    tokenizer = AutoTokenizer.from_pretrained(TRAINED_MODEL)
    tokenizer.add_tokens(["<yes>", "<unused>", "<no>"])
    tokenizer.save_pretrained(folder / "base")
    model = load_plain(TRAINED_MODEL)
    torch.manual_seed(0)
    model.resize_token_embeddings(len(tokenizer), mean_resizing=mean_resizing)
    model.save_pretrained(folder / "base")
    data = folder / "answers.jsonl"
    data.write_text(4 * "".join(json.dumps({"ask": ask, "text": text}) + "\n" for ask, text in ANSWERS.items()))
    task = {"train": str(data), "eval": str(data), "score_trained_rows": True, "prompt": "{ask}\n", "max_length": 32}
    return build_run(folder, base=str(folder / "base"), task=task, **keys)


def has_rows(run: BuiltRun) -> bool:
    return any("token_rows" in spec.name for spec in run.replica.layout.specs)


def test_the_kinds_of_untrained_rows() -> None:
    torch.manual_seed(0)
    weight = 0.1 * torch.randn(1000, 256) + 0.05
    weight[2] = 0
    weight[3] = weight.mean(0)
    weight[4] = weight[9] + 1e-4 * torch.randn(256)
    weight[5] = 0.02 * torch.randn(256)
    assert untrained_rows(weight, range(8), range(10), 0.02) == {2, 3, 4, 5}
    assert untrained_rows(0.02 * torch.randn(1000, 256), range(8), range(10), 0.02) == set()


@pytest.mark.slow
def test_streamed_weights_give_the_same_slopes(tmp_path: Path) -> None:
    config = load(write_config(tmp_path, trainable="lora"))
    probes = []
    for keys in ({}, {"memory": Streamed}):
        model = load_model(config)
        add_token_rows(model, [6, 7, 8])
        probes.append(Replica(model, **keys).probe(0, 0, {"input_ids": TOKEN_IDS, "labels": TOKEN_IDS}, 1e-3))
    assert probes[0] == probes[1]


@pytest.mark.slow
def test_padding_is_no_new_token(tmp_path: Path) -> None:
    base = make_model("llama", tmp_path, pad_token_id=0)  # it also ends each text
    assert not has_rows(build_run(tmp_path, base=str(base), optimizer="adamw", **SHORT))


@pytest.mark.release
@pytest.mark.parametrize(
    ("keys", "mean_resizing"),
    [({"optimizer": "adamw"}, True), ({"estimator": "backprop", "bytes_per_step": 64_000}, False)],
)
def test_the_export_writes_new_tokens(keys: Any, mean_resizing: bool, tmp_path: Path) -> None:
    run = run_on_new_tokens(tmp_path, mean_resizing, max_steps=40, **keys)
    assert run.evaluations[40].loss < 0.1
    folder = check_exports(run)
    model = load_plain(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    for ask, answer in ANSWERS.items():
        assert tokenizer.decode(model(**tokenizer(f"{ask}\n", return_tensors="pt")).logits[0, -1].argmax()) == answer
    changed = (model.lm_head.weight != load_plain(run.config.model).lm_head.weight).any(1)
    assert tokenizer.convert_ids_to_tokens(changed.nonzero()[:, 0].tolist()) == ["<yes>", "<no>"]


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"trainable_tokens": []}, {"backprop_blocks": 1}])
def test_runs_that_leave_them_frozen(keys: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert not has_rows(run_on_new_tokens(tmp_path, optimizer="adamw", **SHORT, **keys))
    assert ("<yes>" in caplog.text) == ("backprop_blocks" in keys)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["gpt2", "llama"])
def test_both_estimators_measure_the_rows(model: str, tmp_path: Path) -> None:
    run = build_run(tmp_path, model, trainable="lora", **NAMED)
    assert has_rows(run)
    assert run.replica.self_check and run.replica.self_check.by_row and run.replica.self_check.chunked
    batch = {"input_ids": TOKEN_IDS, "attention_mask": torch.ones_like(TOKEN_IDS), "labels": TOKEN_IDS}
    ranks = [(spec.rows, spec.cols) for spec in run.replica.layout.specs]
    losses, taps = run.replica.backward_runner(batch).backward(0, batch, ranks)
    (run.model(**batch).loss * losses.counts.sum()).backward()
    for parameter, tap in taps.items():
        torch.testing.assert_close(tap.sketch.view_as(parameter), parameter.grad, rtol=1e-3, atol=1e-4)
    with run.model.disable_adapter():
        torch.testing.assert_close(logits(run.model), logits(load_plain(run.config.model)), rtol=0, atol=1e-6)


@pytest.mark.every(6)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "kind", "keys"),
    [
        ("bert", "classification", {}),
        ("t5", "causal_lm", {"task": {"prompt": "the {text}"}}),
        ("bart", "causal_lm", {"task": {"prompt": "the {text}"}}),
        ("llama", "causal_lm", {"quantization": {"bits": 4}}),
        ("gemma", "causal_lm", {"dtype": "bfloat16"}),
    ],
)
def test_other_models_pass_the_check_of_exports(model: str, kind: str, keys: Any, tmp_path: Path) -> None:
    run = build_run(tmp_path, model, kind, optimizer="adamw", **NAMED, **keys)
    before = load_plain(run.config.model).get_input_embeddings().weight.to(getattr(torch, run.config.dtype))
    assert (load_plain(exported(run)).get_input_embeddings().weight != before).any(1).sum() == 3
    assert json.loads((exported(run, adapter=True) / "adapter_config.json").read_text())["trainable_token_indices"]


@pytest.mark.parametrize(("token", "trainable"), [("<nothing>", "lora"), ("fox", "subspace")])
def test_tokens_that_cannot_be_trained_are_refused(token: str, trainable: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=token):
        build_run(tmp_path, trainable=trainable, trainable_tokens=[token])
