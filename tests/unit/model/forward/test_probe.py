"""What probes find is the slope of the loss, and an update along it lowers the loss."""

from __future__ import annotations

import math
import re

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from tests.support.architectures import batch_for, make
from tests.support.directions import commit_of, dense
from zoray.model.forward.loss import RowLosses
from zoray.model.replica import Replica
from zoray.spsa.methods.probes import commit


def squared(model: nn.Module, batch: dict[str, torch.Tensor]) -> RowLosses:
    losses = (model(batch["x"]) - batch["labels"]).double().square().mean(1)
    return RowLosses(losses, torch.ones(len(losses), dtype=torch.int64))


@pytest.mark.slow
@pytest.mark.parametrize("sign", [1, -1])
def test_a_small_transformer_learns_its_batch_and_a_flipped_sign_unlearns_it(sign: int) -> None:
    model = make("gpt2")
    batch, replica = batch_for(model), Replica(model)
    before = replica.evaluate(batch).mean()
    for step in range(12):
        probes = [replica.probe(step, k, batch, 1e-3) for k in range(8)]
        replica.apply(commit(step, probes, learning_rate=sign * 4e-3))
    assert sign * (before - replica.evaluate(batch).mean()) > 0.1


@pytest.mark.slow
def test_the_mean_of_probes_converges_to_the_gradient() -> None:
    """Cosine of (1/K) sum g_k z_k to the backprop gradient against theory: sqrt(K / (K + d - 1))."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 5))
    batch = {"x": torch.randn(32, 6), "labels": torch.randn(32, 5)}
    squared(model, batch).sums.mean().backward()
    truth = parameters_to_vector([p.grad for _, p in sorted(model.named_parameters())]).double()
    replica = Replica(model, loss=squared)
    size = replica.layout.numel
    estimate = torch.zeros(size, dtype=torch.float64)
    for k in range(4 * size):
        z = torch.cat([dense(replica.directions, (0, k), spec).flatten() for spec in replica.layout.specs])
        estimate += replica.probe(0, k, batch, 1e-3).slope * z.double()
        if k + 1 in (size, 4 * size):
            cosine = float(torch.cosine_similarity(estimate, truth, dim=0))
            assert cosine == pytest.approx(math.sqrt((k + 1) / (k + size)), abs=0.05)
    # (z.grad)^2 has a relative variance of at most 8, that of a product of two normals, and mean 1.
    scale = float(estimate @ truth / (4 * size) / (truth @ truth))
    assert scale == pytest.approx(1.0, abs=4 * math.sqrt(8 / (4 * size)))


def linear(model: nn.Module, batch: dict[str, torch.Tensor]) -> RowLosses:
    losses = (model(batch["x"]) * batch["labels"]).double().sum(1)
    return RowLosses(losses, torch.ones(len(losses), dtype=torch.int64))


def test_the_direction_that_perturbs_is_the_one_that_updates() -> None:
    """On a linear loss the slope is <gradient, z> whatever epsilon, and the update moves the weights along that z."""
    torch.manual_seed(0)
    batch = {"x": torch.randn(4, 9), "labels": torch.randn(4, 8)}
    replica = Replica(nn.Linear(9, 8), loss=linear)
    gradient = {"weight": batch["labels"].t() @ batch["x"] / 4, "bias": batch["labels"].mean(0)}
    for step in range(4):
        for k in range(3):
            z = {spec.name: dense(replica.directions, (step, k), spec) for spec in replica.layout.specs}
            slope = sum(float((gradient[name] * z[name]).sum()) for name in z)
            for one_sided in (False, True):
                found = replica.probe(step, k, batch, 0.1, one_sided=one_sided).slope
                assert found == pytest.approx(slope, rel=1e-4, abs=1e-4)
        before = {shard.spec.name: shard.values.clone() for shard in replica.memory.shards()}
        replica.apply(commit_of(step, [0, 5, 0], eta=2.0**-4))
        for shard in replica.memory.shards():
            moved = 5 * 2.0**-4 * dense(replica.directions, (step, 1), shard.spec).view(-1)
            torch.testing.assert_close(before[shard.spec.name] - shard.values, moved)


def test_the_curvature_is_that_along_the_direction() -> None:
    """The loss is quadratic in the weights, so its second difference is z'Hz whatever epsilon."""
    torch.manual_seed(0)
    batch = {"x": torch.randn(64, 9), "labels": torch.randn(64, 8)}
    replica = Replica(nn.Linear(9, 8), loss=squared)
    for k in range(3):
        z = {spec.name: dense(replica.directions, (0, k), spec) for spec in replica.layout.specs}
        exact = 2 * (batch["x"] @ z["weight"].t() + z["bias"]).square().mean()
        found = replica.probe(0, k, batch, 0.1, curvature=True)
        assert found.curvature == pytest.approx(float(exact), rel=1e-3)
        assert found.slope == pytest.approx(replica.probe(0, k, batch, 0.1).slope, rel=1e-4)


@pytest.mark.parametrize("pattern", ["bias$", "ln_.*weight"])
def test_a_part_of_the_norms_is_trained_in_half_precision(pattern: str) -> None:
    model = make("gpt2").bfloat16()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(re.search(pattern, name) is not None)
    slope = Replica(model).probe(0, 0, batch_for(model), 1e-2).slope
    assert math.isfinite(slope) and slope != 0


def test_batches_of_a_pass_keep_what_their_rows_share() -> None:
    model = make("gpt2")
    batch = batch_for(model)
    width = batch["input_ids"].shape[1]
    batches = [{**batch, "position_ids": torch.arange(first, first + width)[None]} for first in (0, 2)]
    replica = Replica(model)
    replica.run_self_check(batches[0])
    together = replica.run_pass(0, [0, 1], batches, 1e-3)
    alone = [replica.probe(0, k, each, 1e-3) for k, each in enumerate(batches)]
    assert [each.slope for each in together] == pytest.approx([each.slope for each in alone], rel=0.01)


def test_losses_are_reduced_in_float64() -> None:
    """A float32 mean near 10 would make the slope a multiple of 5e-4 at epsilon = 1e-3."""
    torch.manual_seed(0)
    batch = {"x": torch.randn(64, 9), "labels": torch.randn(64, 8)}

    def high(model: nn.Module, data: dict[str, torch.Tensor]) -> RowLosses:
        rows = squared(model, data)
        return RowLosses(rows.sums * 1e-5 + 10.0, rows.counts)

    replica = Replica(nn.Linear(9, 8), loss=high)
    slopes = [replica.probe(0, k, batch, 1e-3).slope for k in range(20)]
    assert len({round(slope / 5e-4) for slope in slopes}) == 1 and len(set(slopes)) == 20
