"""`method: grouped`: one loss for each direction, where the directions of a group share a batch."""

from __future__ import annotations

import json
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import zoray
from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.spsa.methods import METHODS
from zoray.spsa.methods.base import Slopes, State
from zoray.spsa.methods.probes import MeanLoss
from zoray.step.gradients.groups import GroupedSpsa
from zoray.step.recipe import make_recipe
from zoray.step.records import PassResult

TEXT = {"model": "m", "max_steps": 9, "trainable": "calibrated", "task": {"kind": "causal_lm", "train": "t"}}
LABELS = TEXT | {"task": {"kind": "classification", "train": "t"}}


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
    assert run.config.plan.distinct_examples == 4
    rows: list[int] = []
    for block in run.model.get_decoder().layers:
        block.mlp.register_forward_pre_hook(lambda _, args: rows.append(len(args[0])))
    grouped, _, alone = (worker.run_pass(0, part) for part in range(3))
    assert rows == [1, 4, 4, 1, 4, 4, 1, 2, 2] and alone.slopes != (0,)  # each is the batch, packed

    exact = [probe.slope for probe in run.replica.run_pass(0, range(4), run.batches.of_pass(0, 0), 1e-5)]
    expected = [slope - (sum(exact) - slope) / 3 for slope in exact]
    slopes = [probe.slope for probe in grouped.probes(0, 0)]
    assert slopes == pytest.approx(expected, abs=0.05 * max(map(abs, expected)))


@pytest.mark.parametrize(("keys", "shards", "passes"), [(TEXT, 2, 8), (LABELS, 2, 4), (LABELS, 8, 8), (TEXT, 16, 16)])
def test_each_shard_has_a_pass_on_the_examples_of_a_resident_run(
    keys: dict[str, Any], shards: int, passes: int
) -> None:
    resident = RunConfig(**keys)
    sharded = RunConfig(**keys, memory={"kind": "zero3", "shards": shards})
    assert len(sharded.passes) == passes
    assert (sharded.plan.distinct_examples, sharded.peak_rate) == (resident.plan.distinct_examples, resident.peak_rate)


@pytest.mark.parametrize(
    ("width", "traits", "examples"), [(4, [], 8), (4, ["batch_for_each_pass"], 16), (6, [], 11), (32, [], 2)]
)
def test_a_stored_run_keeps_its_groups(width: int, traits: list[str], examples: int, tmp_path: Path) -> None:
    stored = RunConfig(**TEXT, directions_per_pass=width, inherited={"traits": traits}).model_dump(mode="json")
    del stored["directions_per_group"]
    (tmp_path / "config.yaml").write_text(json.dumps(stored))
    plan = zoray.config.load(tmp_path / "config.yaml", stored=True).plan
    assert (plan.pass_width, plan.distinct_examples) == (width, examples)


@pytest.mark.parametrize("directions", [5, 14, 17, 64])
def test_a_direction_has_the_same_examples_in_a_pass_of_any_size(directions: int) -> None:
    for size in range(1, 70):
        plan = RunConfig(**LABELS, directions=directions, directions_per_pass=size).plan
        places = [list(own) for part in range(len(plan.passes)) for own in plan.places(part, True)]
        assert places == [[k // 8 * 2, k // 8 * 2 + 1] for k in range(directions)]
        assert plan.distinct_examples == places[-1][-1] + 1 and size / 2 < plan.directions_per_pass <= size


def test_only_grouped_takes_a_size_of_groups() -> None:
    assert RunConfig(**TEXT, directions_per_pass=32, directions_per_group=32).plan.distinct_examples == 2
    with pytest.raises(ValueError, match="directions_per_group"):
        RunConfig(**TEXT, method="evolution", directions_per_group=4)


@pytest.mark.parametrize(("size", "lost"), [(4, None), (2, None), (4, 5), (16, None), (16, 5)])
def test_a_group_has_the_same_slopes_in_passes_of_any_size(size: int, lost: int | None) -> None:
    losses = [math.inf if k == lost else 2 + 0.01 * math.sin(k * k) + k // 8 for k in range(14)]
    replica: Any = SimpleNamespace(losses=lambda points, *_: [MeanLoss(losses[k]) for (_, k), _ in points])

    def slopes(size: int) -> list[float]:
        recipe = make_recipe(RunConfig(**TEXT, directions=14, directions_per_pass=size))
        batches = [{}, {}]
        measured = (GroupedSpsa().probes(replica, 0, own, [batches[k // 8] for k in own]) for own in recipe.plan.passes)
        return [probe.slope for probe in recipe.codec.combine(0, list(map(PassResult.of, measured)))]

    assert slopes(size) == pytest.approx(slopes(8), abs=0.1, nan_ok=True) and max(slopes(8)[:4]) > 3


@pytest.mark.slow
def test_smaller_and_larger_passes_read_the_same_examples_and_make_the_same_update(tmp_path: Path) -> None:
    base = str(make_model("llama", tmp_path, num_hidden_layers=3))
    path = write_config(tmp_path, base=base, trainable="calibrated", method=None, directions=16)
    sizes = ["8", "16", "16 memory.max_tokens=400", "4", "2", "1"]
    runs = [LocalRun(load(path, f"directions_per_pass={size}".split())) for size in sizes]

    def rows(run: LocalRun) -> list[Any]:
        batches = (batch for part in range(len(run.config.passes)) for batch in run.batches.of_pass(1, part))
        return [batch["input_ids"].tolist() for batch in batches]

    assert all(rows(run) == rows(runs[0]) for run in runs)
    whole, *divided = (next(run.updates()) for run in runs[:-1])
    for update in divided:
        assert update.commit.coefficients == pytest.approx(whole.commit.coefficients, abs=2)
        assert update.commit.loss == pytest.approx(whole.commit.loss)
