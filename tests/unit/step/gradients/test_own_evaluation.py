"""A loss's own `evaluate` counts with every optimizer, during a run and in `zoray eval`."""

import json

import pytest
import torch

from launch.results.evaluate import evaluate
from tests.support.run_builder import build_run
from zoray.model.forward.loss import RowLosses
from zoray.step.gradients.losses import Likelihood
from zoray.step.recipe import make_recipe


def sevens(loss, replica, batch):
    rows = len(batch["input_ids"])
    return RowLosses(torch.full((rows,), 7.0), torch.ones(rows, dtype=torch.int64))


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
def test_a_loss_evaluates_by_itself(optimizer, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(Likelihood, "evaluate", sevens)
    run = build_run(tmp_path, optimizer=optimizer, estimator="backprop", max_steps=1)
    batch = {name: torch.ones(2, 4, dtype=torch.int64) for name in ("input_ids", "attention_mask", "labels")}
    assert make_recipe(run.config).estimator.evaluate(run.replica, batch).mean() == 7
    evaluate(run.name, None, True, run.output_dir)
    assert json.loads(capsys.readouterr().out)["loss"] == 7
