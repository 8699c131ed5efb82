"""What the comparison with MeZO relies on: the same algorithm, the same loss, a true count, and continuing a run."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from benchmarks.support.curves import Curve, Journal, MezoTrainer, Point, ZorayTrainer, passes_per_step
from benchmarks.support.mezo import KeptDirection, mezo_step
from tests.support.run_builder import weights, write_config
from tests.support.tiny_models import make_model
from zoray.run_file.load import load
from zoray.schema import RunConfig


def configure(folder: Path, **keys: Any) -> Callable[[Sequence[str]], RunConfig]:
    return partial(load, write_config(folder, "llama", **keys))


def test_a_kept_direction_takes_the_steps_of_mezo(tmp_path: Path) -> None:
    model = transformers.AutoModelForCausalLM.from_pretrained(make_model("llama", tmp_path))
    other = copy.deepcopy(model)
    ids = torch.arange(6, 22).view(2, 8)
    with torch.random.fork_rng(devices=[]):
        mezo_step(model, {"input_ids": ids, "labels": ids}, seed=3, epsilon=1e-3, rate=1e-2)
    direction = KeptDirection(other)
    direction.draw(3)
    direction.move(-1e-2 * direction.slope(lambda: float(other(input_ids=ids, labels=ids).loss), 1e-3))
    torch.testing.assert_close(weights(other), weights(model))


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"method": "fzoo"}, {"method": "curvature"}, {"optimizer": "adamw"}])
def test_a_run_starts_at_mezos_loss_and_keeps_its_budget(tmp_path: Path, keys: dict[str, Any]) -> None:
    configured = configure(tmp_path, **keys)
    per_step = passes_per_step(configured([]))
    trainer = ZorayTrainer(configured, 3 * per_step + 1)
    assert trainer.evaluate().loss == pytest.approx(MezoTrainer(configured([]), 0, 0.0).evaluate().loss, rel=1e-5)
    steps = trainer.steps(Journal(tmp_path / "journal"))
    next(steps)  # with the self-check, which does not count
    rows = []
    trainer.model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0])))
    assert [trainer.passes for _ in steps] == [2 * per_step, 3 * per_step]
    assert sum(rows) == 2 * per_step or "optimizer" in keys  # backprop packs its rows


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("is_mezo", [True, False])
def test_an_interrupted_run_is_continued(tmp_path: Path, is_mezo: bool) -> None:
    configured = configure(tmp_path)
    start = partial(MezoTrainer, configured([]), 96, 1e-3) if is_mezo else partial(ZorayTrainer, configured, 48)
    whole = start()
    list(whole.steps(Journal(tmp_path / "whole")))
    path = tmp_path / "interrupted"
    list(islice(start().steps(Journal(path)), 2))
    path.write_bytes(path.read_bytes()[:-3])
    continued = start()
    list(continued.steps(Journal(path)))
    assert continued.passes == whole.passes
    torch.testing.assert_close(weights(continued.model), weights(whole.model))


def test_a_loss_is_reached_between_two_evaluations() -> None:
    losses = {0: 1.0, 100: 1.1, 200: 0.7, 300: 0.9, 400: 0.5}
    curve = Curve([Point(passes, loss, 0.0) for passes, loss in losses.items()], 1, 0.0, {})
    assert curve.passes_to(0.8) == pytest.approx(175)
    assert curve.passes_to(0.4) is None
