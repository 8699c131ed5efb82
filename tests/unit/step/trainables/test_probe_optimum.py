"""`trainable: head` ends at the optimum of its loss and its penalty, and stored runs keep their own probe."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load as load_tensors

from tests.support.local_run import LocalRun
from tests.support.run_builder import SENTENCES, write_config
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.replica import Replica
from zoray.run_file.load import load
from zoray.step.loading.load import load_model, make_batches, make_replica

pytestmark = pytest.mark.slow

DEFAULTED = ("method", "learning_rate", "epsilon", "directions", "directions_per_pass", "per_direction_batch_size")


def noise_run(folder: Path, labels: list[Any], rows: int = 36, **keys: Any) -> LocalRun:
    """A probe at its defaults, on texts whose labels are random."""
    draw = random.Random(0)
    words = sorted({word for sentence in SENTENCES for word in sentence.split()})
    task = {}
    for part, count in (("train", rows), ("eval", 200)):
        lines = [{"text": " ".join(draw.choices(words, k=5)), "label": draw.choice(labels)} for _ in range(count)]
        task[part] = str(folder / f"noise-{part}.jsonl")
        Path(task[part]).write_text("".join(json.dumps(line) + "\n" for line in lines))
    keys = dict.fromkeys(DEFAULTED) | {"max_steps": None, "lr_scheduler_type": "linear", "trainable": "head"} | keys
    return LocalRun(load(write_config(folder, "llama", "classification", task=task, **keys)))


def penalized_loss(probe: Any) -> torch.Tensor:
    return ModelLoss(probe)(probe.examples).sums.mean() + (probe.penalty * probe.core.weight.square()).sum() / 2


@pytest.mark.parametrize("labels", [["a", "b"], ["a", "b", "c", "d"], [["a"], ["b", "c"], ["a", "c"]]])
def test_steps_end_where_the_gradient_vanishes(labels: list[Any], tmp_path: Path) -> None:
    run = noise_run(tmp_path, labels, max_steps=50, directions=128)
    (first,) = torch.autograd.grad(penalized_loss(run.model), run.model.core.weight)
    *_, commit = run.steps()
    loss = penalized_loss(run.model)
    (last,) = torch.autograd.grad(loss, run.model.core.weight)
    assert last.norm() < 0.01 * first.norm()
    assert commit.loss == pytest.approx(loss.item(), abs=1e-3)


def test_a_probe_with_dozens_of_classes_is_at_its_optimum_after_a_short_run(tmp_path: Path) -> None:
    run = noise_run(tmp_path, [f"class {number}" for number in range(24)], rows=240, max_steps=5, directions=64)
    list(run.steps())
    (last,) = torch.autograd.grad(penalized_loss(run.model), run.model.core.weight)
    run.model.core.weight.data.zero_()
    (at_zero,) = torch.autograd.grad(penalized_loss(run.model), run.model.core.weight)
    assert last.norm() < 0.02 * at_zero.norm()


def test_a_few_dozen_rows_are_not_overfitted(tmp_path: Path) -> None:
    """Random labels cannot be learned, so the best eval loss is ln 2. Without the penalty, the rows are memorized."""
    losses = []
    for factor in (1, 0):
        run = noise_run(tmp_path, ["a", "b"], directions=64)
        run.model.penalty *= factor
        list(run.steps())
        losses.append(run.evaluate().loss)
    assert losses[0] < 1 < 2 < losses[1]


def test_without_the_penalty_losses_are_those_of_perturbed_forwards(tmp_path: Path) -> None:
    run = noise_run(tmp_path, ["a", "b", "c"])
    run.model.penalty.zero_()
    examples = run.batches.first()
    points = [((3, 5), 1), ((3, 5), -1), ((3, 6), 1), ((3, 5), 0)]
    batches = [examples] * 3 + [{name: tensor[:5] for name, tensor in examples.items()}]
    expected = [point.loss for point in Replica(run.model, run.config.seed).losses(points, batches, 0.1)]
    assert [point.loss for point in run.replica.losses(points, batches, 0.1)] == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("method", ["curvature", "mezo", "fzoo", "evolution", "grouped"])
def test_other_methods_train_it_too(method: str, tmp_path: Path) -> None:
    run = noise_run(tmp_path, ["a", "b"], method=method, learning_rate=0.05, directions=32, max_steps=5)
    first, *_, last = run.steps()
    assert last.loss < first.loss


def test_the_first_replica_reads_each_example_once_and_others_read_none(tmp_path: Path) -> None:
    made = noise_run(tmp_path, ["a", "b"], rows=37, max_steps=2)
    rows: list[int] = []
    first, joining = (load_model(made.config, num_labels=2) for _ in range(2))
    for model in (first, joining):
        model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0])))
    list(LocalRun(made.config, made.task, first).steps())
    replica = make_replica(made.config, joining, made.trainable_file)
    batch = make_batches(made.config, made.task, replica.model).of_pass(0, 7)[0]
    replica.probe(0, 0, batch, 1e-3)
    assert sum(rows) == len(batch["labels"]) == 37


def test_the_file_is_bounded_in_rows_and_axes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.step.trainables.probe_whitening._MAX_AXES", 5)
    run = noise_run(tmp_path, ["a", "b"], rows=100, per_direction_batch_size=3)
    assert load_tensors(run.trainable_file)["examples_hidden"].shape == (8 * 3, 5)
