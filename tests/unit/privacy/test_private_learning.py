"""What private runs train: the linear probe, LoRA with fewer noised weights, and the defaults that choose them."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from launch.serving.classify import ServedClassifier
from tests.support.families import check_exports, exported
from tests.support.local_run import LocalRun
from tests.support.private_classes import private_keys
from tests.support.private_runs import alone, vectors
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import make_model
from zoray.config import load
from zoray.errors import ConfigError
from zoray.privacy.randomness import Secret
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.schema.rate_warnings import rate_warnings
from zoray.schema.traits import Trait
from zoray.step.gradients.curator import RADIUS, clipped_sum, with_noise
from zoray.step.loading.load import load_model, make_trainable_file

WORDS = {"prompt": "{text} a", "label_words": {"0": "dull", "1": "good"}}


@pytest.fixture(autouse=True)
def _no_accountant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Take a usual noise: searching for it takes seconds, and test_privacy.py checks that."""
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))
    monkeypatch.setattr("zoray.privacy.budget.spent", lambda terms, sums: terms.epsilon * sums / terms.steps)


def configure(task: dict[str, Any] | None = None, **keys: Any) -> RunConfig:
    """Return a private configuration whose files do not exist."""
    task = {"kind": "classification", "train": "rows.jsonl", **(task or {"labels": ["a", "b"]})}
    given = {"model": "model", "task": task, "optimizer": "adamw", "max_steps": 5, "privacy": {"epsilon": 3}}
    return RunConfig.model_validate(given | keys)


@pytest.mark.parametrize(
    ("keys", "warns"),
    [({}, False), ({"learning_rate": 1e-3}, True), ({"learning_rate": 1e-3, "trainable": "lora"}, False)],
)
def test_a_probe_warns_of_a_rate_for_lora(keys: dict[str, Any], warns: bool) -> None:
    config = configure(**keys)
    assert any("learning_rate" in text for text in rate_warnings(config)) == warns


def test_the_noise_is_drawn_while_the_gradients_are_computed() -> None:
    is_drawing = threading.Event()

    class Watched(Secret):
        def gaussian(self, size: int, deviation: float) -> Any:
            is_drawing.set()
            return super().gaussian(size, deviation)

    def gradients() -> Iterator[torch.Tensor]:
        assert is_drawing.wait(60)
        yield clipped_sum([torch.tensor([[3.0, 0.0, 4.0]])], 3, 10.0)

    noised = with_noise(gradients(), 3, 10.0, 0.5, Watched(bytes(32)))
    noise = torch.from_numpy(Secret(bytes(32)).gaussian(3, 0.5 * RADIUS)) * (10.0 / RADIUS)
    assert (noised - noise).tolist() == pytest.approx([2.985, 0.0, 3.98], abs=1e-4)


@pytest.mark.parametrize(
    ("keys", "trainable", "batch_size"),
    [
        ({}, "head", 1024),
        ({"batch_size": 64, "quantization": {"bits": 4}}, "head", 64),
        ({"trainable": "lora"}, "lora", 1024),
        ({"task": WORDS}, "lora", 1024),
        ({"memory": {"kind": "streamed"}}, "lora", 1024),
        ({"backprop_blocks": 1}, "lora", 1024),
        ({"trainable_tokens": ["the"]}, "lora", 1024),
        ({"privacy": None}, "lora", 16),
    ],
)
def test_the_defaults_of_a_private_run(keys: dict[str, Any], trainable: str, batch_size: int) -> None:
    config = configure(**keys)
    assert (config.trainable_name, config.batch_size) == (trainable, batch_size)
    assert (config.learning_rate is not None) == (trainable == "head")  # that of LoRA follows from the model
    assert RunConfig.model_validate(config.model_dump()) == config


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"task": WORDS}, "label words"),
        ({"optimizer": None}, "SPSA"),
        ({"backprop_blocks": 1}, "no blocks"),
        ({"memory": {"kind": "streamed"}}, "one process"),
    ],
)
def test_what_a_private_probe_cannot_do_is_refused(keys: dict[str, Any], named: str) -> None:
    with pytest.raises(ValueError, match=named):
        configure(trainable="head", **keys)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "head", "is_whitened"),
    [("roberta", "masked_lm", True), ("bert", "classification", False), ("llama", "causal_lm", False)],
)
def test_a_private_probe_learns_and_is_exported_and_served(
    model: str, head: str, is_whitened: bool, tmp_path: Path
) -> None:
    keys = private_keys(tmp_path, batch_size=200, per_pass_batch_size=None, max_steps=8)
    run = build_run(tmp_path, base=str(make_model(model, tmp_path, head=head, initializer_range=0.1)), **keys)
    assert hasattr(run.model, "whitening") == is_whitened
    assert run.config.trainable == "head" and run.replica.layout.numel == 32
    assert run.evaluations[8].accuracy >= 0.9 and run.evaluations[8].loss < run.evaluations[0].loss / 2

    held_out = [json.loads(line) for line in Path(keys["task"]["eval"]).read_text().splitlines()]
    served = ServedClassifier(run.name, run.output_dir)
    replies = served.classify(json.dumps({"input": [row["text"] for row in held_out]}).encode())["data"]
    right = sum(reply["label"] == ("bad", "good")[row["label"]] for reply, row in zip(replies, held_out, strict=True))
    assert right == run.evaluations[8].correct

    plain = AutoModelForSequenceClassification.from_pretrained(exported(run))
    logits = plain(**served._tokenizer(held_out[0]["text"], return_tensors="pt")).logits[0]
    assert logits.softmax(0).tolist() == pytest.approx(replies[0]["probs"], abs=1e-3)


@pytest.mark.slow
def test_a_private_probe_has_the_same_file_whatever_the_rows(tmp_path: Path) -> None:
    base = str(make_model("bert", tmp_path, head="base"))
    files = set()
    for rows in (9, 3000):
        folder = tmp_path / str(rows)
        run = LocalRun(load(write_config(folder, base=base, **private_keys(folder, rows))))
        assert run.task.train_size == rows
        files.add(make_trainable_file(run.config, load_model(run.config, num_labels=2), run.task))
    assert len(files) == 1


@pytest.mark.slow
@pytest.mark.parametrize("multi_label", [False, True])
def test_a_row_adds_its_own_gradient_to_a_probes_sum_and_is_read_once(multi_label: bool, tmp_path: Path) -> None:
    keys = private_keys(tmp_path, 30, multi_label, dtype="bfloat16", per_pass_batch_size=None, batch_size=8)
    run = LocalRun(load(write_config(tmp_path, "bert", **keys)))
    assert run.header["sketches"]
    run.model.core.weight.data.normal_(std=0.1)
    forwards = []
    run.model.model.register_forward_hook(lambda *_: forwards.append(1))

    def total(rows: range) -> torch.Tensor:
        gradients = vectors(run, [run.batches.example(row) for row in rows])
        return clipped_sum(gradients, run.replica.layout.numel, 1e-3).double()

    move = total(range(20)) - total(range(1, 20))
    assert len(forwards) == 20
    assert 0.99 * RADIUS < move.norm() <= RADIUS
    by_autograd = alone(run, run.batches.example(0))
    (closed_form,) = vectors(run, [run.batches.example(0)])
    assert torch.allclose(closed_form, by_autograd, atol=1e-5)


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(("traits", "hidden"), [((Trait.WHOLE_PRIVATE_HEAD,), True), ((), False)])
def test_private_lora_leaves_the_heads_hidden_layer_frozen(traits: Any, hidden: bool, tmp_path: Path) -> None:
    base = str(make_model("roberta", tmp_path, head="masked_lm"))
    keys = private_keys(tmp_path, trainable="lora", max_steps=2)
    run = build_run(tmp_path, base=base, traits=traits, **keys)
    of_head = {spec.name.split(".")[-2] for spec in run.replica.layout.specs if ".classifier." in spec.name}
    assert of_head == ({"dense", "out_proj"} if hidden else {"out_proj"})
    exported(run, adapter=True)  # which loads it again, and compares


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"optimizer": "adamw"}, {}])
def test_freeze_a_trains_only_the_other_factor(keys: dict[str, Any], tmp_path: Path) -> None:
    run = build_run(tmp_path, "llama", trainable={"lora": {"freeze_a": True}}, **keys)
    assert all(".lora_B." in spec.name for spec in run.replica.layout.specs)
    assert fixed_keys(run.folder.config())["trainable.lora.freeze_a"] is True
    check_exports(run)


def test_freeze_a_is_refused_with_vllm(tmp_path: Path) -> None:
    task = {"reward": "zoray.rewards:exact", "max_new_tokens": 2, "engine": "vllm"}
    path = write_config(tmp_path, "llama", "reward", task=task, trainable={"lora": {"freeze_a": True}})
    with pytest.raises(ConfigError, match="freeze_a"):
        load(path)
