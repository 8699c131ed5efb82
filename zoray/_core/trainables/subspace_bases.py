"""Finds the bases U and V of subspace adapters (`zoray._core.trainables.subspace_layers`).

One replica does this before the first step:

1. It records about 512 tokens in each layer (`zoray._core.trainables.subspace_recording`).
2. It computes candidates for each layer's U and V (`zoray._core.trainables.subspace_bases`).
3. It divides the budget of trained parameters among the layers.
4. It scales U, so that the same learning rate suits any model.

A run keeps its bases: new ones gain little, and every replica would need another file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from zoray._core.data.base import Task, WeightedBatch
from zoray._core.forward.model_loss import ModelLoss
from zoray._core.forward.self_check.loss import find_loss
from zoray._core.models.linear import linear_shape
from zoray._core.models.outputs import moved
from zoray._core.schema import SubspaceConfig
from zoray._core.schema.trainables import MAX_SUBSPACE_RANK
from zoray._core.trainables.subspace_layers import Bases, add_subspaces, remove_subspaces, subspaces_of
from zoray._core.trainables.subspace_recording import (
    TOKENS_PER_EXAMPLE,
    TOKENS_PER_LAYER,
    output_projections,
    predicts_label,
    record_tokens,
)

_MIN_EXAMPLES = 64
"""The bases come from at least so many examples."""

SCALE_EXAMPLES = 32
"""Their scale is measured on so many others."""

_BATCH_SIZE = 2

_MAX_TOTAL_TOKENS = 64 * 512
"""Token budget of the examples, because other replicas wait for the bases. `_MIN_EXAMPLES` overrides it."""

_MAX_EXTRA_ROUNDS = 7
"""How often more completions are sampled if too few of them differ in their rewards."""

_EPSILON = 0.1
"""Size of the perturbations that measure the scale."""

_TARGET_SLOPE = 100.0
"""What `_typical_slope` gives after scaling. With it, epsilon and learning rates are like those of full fine-tuning."""


@torch.no_grad()
def find_bases(model: Any, task: Task, settings: SubspaceConfig, seed: int) -> Bases:
    """Return the scaled bases for a frozen model.

    Raises:
        ModelError: no layer can have an adapter.
        DataError: the examples give no gradient.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        count = count_basis_examples(task, settings)
        ids = np.resize(torch.randperm(task.train_size).numpy(), count + SCALE_EXAMPLES)  # few examples are repeated
        examples = _batches(model, task, ids[:count])
        scale_examples = _batches(model, task, ids[count:])
        if settings.bases == "gradient":
            _add_examples_with_gradient(examples, model, task, count)
        last_batch, _ = examples[-1]
        loss = find_loss(model, last_batch)
        layers = output_projections(model, last_batch)
        candidates = _find_candidates(loss, task, layers, examples, settings, count)
        ranks = allocate_ranks({name: layer.worth for name, layer in candidates.items()}, settings.numbers)
        bases = {}
        for name, rank in ranks.items():
            bases[f"{name}.U"] = candidates[name].u[:, :rank]
            bases[f"{name}.V"] = candidates[name].v[:rank]
        slope = _typical_slope(loss, task, bases, scale_examples)
    if not 0 < slope < torch.inf:
        raise task.no_gradient()
    for name in ranks:
        bases[f"{name}.U"] = bases[f"{name}.U"] * (_TARGET_SLOPE / slope)
    return {key: basis.contiguous() for key, basis in bases.items()}


def count_basis_examples(task: Task, settings: SubspaceConfig) -> int:
    """Return how many examples the bases come from: 64, or up to 512 with `bases: gradient` and short targets."""
    if settings.bases != "gradient" or not task.settings.has_targets:
        return _MIN_EXAMPLES
    ids = task.first(0, _MIN_EXAMPLES)
    recorded_tokens = int(predicts_label(task.batch(ids)).sum(1).clamp(1, TOKENS_PER_EXAMPLE).sum())
    fit_in_memory = TOKENS_PER_LAYER * len(ids) // recorded_tokens
    fit_in_time = int(_MAX_TOTAL_TOKENS / task.tokens_per_example)
    count = min(fit_in_memory, fit_in_time, task.train_size - SCALE_EXAMPLES)
    return max(_MIN_EXAMPLES, count - count % _BATCH_SIZE)


def allocate_ranks(worth: Mapping[str, torch.Tensor], numbers: int) -> Counter[str]:
    """Return the rank of each layer's adapter, chosen greedily by worth per trained parameter.

    Args:
        worth: says by layer what each further rank gains. From rank r to r + 1 costs 2 r + 1 parameters.
        numbers: is the budget of trained parameters.
    """
    offers = []
    for name, gains in worth.items():
        offers += [(gain / (2 * rank + 1), name) for rank, gain in enumerate(gains.tolist())]
    ranks = Counter[str]()
    for gain_per_parameter, name in sorted(offers, reverse=True):
        cost = 2 * ranks[name] + 1
        if gain_per_parameter > 0 and cost <= numbers:
            numbers -= cost
            ranks[name] += 1
    return ranks


def _batches(model: Any, task: Task, ids: Any) -> list[WeightedBatch]:
    """Return the examples on the model's device."""
    batches = task.gradient_batches(model, ids, _BATCH_SIZE)
    return [(moved(batch, model.device), weights) for batch, weights in batches]


def _add_examples_with_gradient(examples: list[WeightedBatch], model: Any, task: Task, count: int) -> None:
    """Sample until a quarter of `count` examples have a gradient. Where rewards are rare, most have a weight of 0."""
    for _ in range(_MAX_EXTRA_ROUNDS):
        with_gradient = sum(len(weights) for _, weights in examples if weights.any())
        if with_gradient >= count // 4:
            return
        examples.extend(_batches(model, task, torch.randint(task.train_size, (count,)).numpy()))


def _find_candidates(
    loss: ModelLoss,
    task: Task,
    layers: Mapping[str, nn.Module],
    examples: Sequence[WeightedBatch],
    settings: SubspaceConfig,
    count: int,
) -> dict[str, Candidates]:
    candidates = {}
    for name, recorded in record_tokens(loss, task, layers, examples, backward=settings.bases == "gradient").items():
        out_features, _ = _shape(layers[name])
        outputs = recorded[:, :out_features].float()  # or their gradients
        inputs = recorded[:, out_features:].float()
        if settings.bases == "gradient":
            candidates[name] = from_gradient(inputs, outputs, count / settings.numbers)
        else:
            weight = _dense_weight(layers[name], loss.model) if settings.bases == "weights" else None
            candidates[name] = from_forward(inputs, outputs, weight)
    return candidates


def _shape(layer: nn.Module) -> tuple[int, int]:
    shape = linear_shape(layer)
    assert shape is not None
    return shape


def _dense_weight(layer: nn.Module, model: Any) -> torch.Tensor:
    """Return a layer's matrix (out, in), from its outputs for unit vectors. That works with any quantization."""
    _, in_features = _shape(layer)
    indices = torch.arange(in_features, device=model.device)
    columns = []
    for chunk in torch.split(indices, 1024):
        unit_vectors = (chunk[:, None] == indices).to(model.dtype)
        outputs = layer(unit_vectors)
        bias = layer(torch.zeros_like(unit_vectors[:1]))
        columns.append((outputs - bias).float().cpu())
    return torch.cat(columns).t()


def _typical_slope(loss: ModelLoss, task: Task, bases: Bases, examples: Sequence[WeightedBatch]) -> float:
    """Return the RMS slope along random signs of a token's loss, or with rewards of a whole completion's."""
    add_subspaces(loss.model, bases)
    matrices = [adapter.R.weight for adapter in subspaces_of(loss.model).values()]
    squared_slopes = []
    for batch, _ in examples:
        directions = [torch.randn(matrix.shape).sign() for matrix in matrices]
        sides = []
        for distance in (_EPSILON, -_EPSILON):
            for matrix, direction in zip(matrices, directions, strict=True):
                matrix.copy_(distance * direction)
            sides.append(task.objective.by_example(loss(batch), batch))
        plus, minus = sides
        tokens = plus.counts.clamp(1) if task.settings.has_targets else 1
        squared_slopes.append(((plus.sums - minus.sums) / (2 * _EPSILON)).square() / tokens)
    remove_subspaces(loss.model)
    return float(torch.cat(squared_slopes).mean().sqrt())


# Candidates for the bases U and V of one layer, from the SVD of its gradient, its weight or its activations.


_RIDGE = 1e-4
"""Whitening shrinks the directions that have more than this share of the inputs' variance."""

_NEGLIGIBLE = 1e-4
"""Singular values below this share of the largest are dropped."""


class Candidates(NamedTuple):
    """Columns for U (out, n) and rows for V (n, in), the best first, and how much each pair is worth (n,)."""

    u: torch.Tensor
    v: torch.Tensor
    worth: torch.Tensor


def from_gradient(inputs: torch.Tensor, grads: torch.Tensor, examples_per_parameter: float) -> Candidates:
    """Return the singular vectors of the weight's gradient grads^T inputs, after whitening the inputs.

    The plain gradient lies mostly along what all inputs have in common, so its singular vectors move all predictions
    alike. Whitening brings out what tells examples apart. It works on a tokens x tokens matrix, however wide the layer.

    Args:
        inputs: are the layer's inputs, (tokens, in).
        grads: are the gradients of its outputs, (tokens, out).
        examples_per_parameter: is the number of recorded examples, divided by the trained parameters of all layers.
    """
    # Weight each token by its gradient norm. The product grads^T inputs stays the same.
    grad_norms = grads.norm(dim=1, keepdim=True)
    inputs = inputs * grad_norms
    grads = grads / grad_norms

    eigenvalues, eigenvectors = torch.linalg.eigh((inputs @ inputs.t()).double())
    variances = eigenvalues.float().clamp(0)
    axes = eigenvectors.float()
    damped = variances + _RIDGE * variances.sum()
    u, singular_values, _ = _truncated_svd(grads.t() @ axes * (variances / damped).sqrt())
    v = functional.normalize((grads @ u).t() @ (axes / damped) @ axes.t() @ inputs, eps=1e-30)

    # Scale V so that all its rows give outputs of one size.
    output_norms = (inputs @ v.t()).norm(dim=0)
    v *= output_norms.min() / output_norms[:, None]
    # Scale U so that each trained parameter changes the loss about as much as any other.
    effect = ((grads @ u).square().t() @ (inputs @ v.t()).square()).mean(1)
    return Candidates(u / (effect / examples_per_parameter).sqrt(), v, singular_values.square())


def from_forward(inputs: torch.Tensor, outputs: torch.Tensor, weight: torch.Tensor | None) -> Candidates:
    """Return the singular vectors of the weight (out, in); without one, those of outputs^T inputs."""
    u, _, v = _truncated_svd(outputs.t() @ inputs if weight is None else weight)
    # An entry of 1 in R changes the layer's output by a tenth.
    u = 0.1 * u * outputs.norm() / len(outputs) ** 0.5
    v = v / (inputs @ v).square().mean(0).sqrt()
    return Candidates(u, v.t(), worth=torch.ones(u.shape[1]))  # without a gradient, all are worth the same


def _truncated_svd(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return left vectors (rows, n), singular values (n,) and right vectors (columns, n), but no negligible ones."""
    u, values, v = torch.svd_lowrank(matrix, min(2 * MAX_SUBSPACE_RANK, *matrix.shape), niter=4)
    count = min(MAX_SUBSPACE_RANK, int((values > _NEGLIGIBLE * values[0]).sum()))
    return u[:, :count], values[:count], v[:, :count]
