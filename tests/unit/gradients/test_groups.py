"""`method: grouped`: one loss for each direction, where the directions of a pass share a batch."""

from __future__ import annotations

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray._core.config.load import load
from zoray._core.gradients.groups import GroupedSpsa
from zoray._core.methods import METHODS
from zoray._core.methods.base import Slopes, State
from zoray._core.methods.probes import MeanLoss


def test_each_loss_is_compared_with_the_finite_others() -> None:
    replica: Any = SimpleNamespace(losses=lambda *_: [MeanLoss(loss) for loss in (1.0, 2.0, math.inf, 6.0)])
    probes = GroupedSpsa(epsilon=0.5).probes(replica, 0, range(4), [{}] * 4)
    assert [probe.slope for probe in probes] == [-6.0, -3.0, math.inf, 9.0]


def test_steps_have_one_length_until_the_loss_rises() -> None:
    method = METHODS["grouped"]
    state: State = ()
    lengths = []
    for step in range(120):
        loss = 1 + 0.01 * (step % 2) + 0.02 * max(0, step - 60)
        (length, _), state = method.coefficients(Slopes((1.0 + step, -1.0 - step), 2, loss), state)
        lengths.append(length)
    assert set(lengths[:60]) == {1.0} and lengths[-1] == method.step_factor(state) < 1


@pytest.mark.slow
def test_a_pass_has_one_batch_that_the_frozen_blocks_read_once(tmp_path: Path) -> None:
    base = str(make_model("llama", tmp_path, num_hidden_layers=3))
    keys = {"trainable": "calibrated", "method": None, "directions": 9, "directions_per_pass": 4, "epsilon": 1e-5}
    run = LocalRun(load(write_config(tmp_path, base=base, **keys)))
    worker = run.worker
    assert run.config.plan.distinct_examples == 6
    rows: list[int] = []
    for block in run.model.get_decoder().layers:
        block.mlp.register_forward_pre_hook(lambda _, args: rows.append(len(args[0])))
    grouped, _, alone = (worker.run_pass(0, part) for part in range(3))
    assert rows == [2, 8, 8, 2, 8, 8, 2, 4, 4] and alone.slopes != (0,)

    exact = [probe.slope for probe in run.replica.run_pass(0, range(4), run.batches.of_pass(0, 0), 1e-5)]
    expected = [slope - (sum(exact) - slope) / 3 for slope in exact]
    slopes = [probe.slope for probe in grouped.probes(0, 0)]
    assert slopes == pytest.approx(expected, abs=0.05 * max(map(abs, expected)))
