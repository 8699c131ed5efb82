"""Candidates for the bases U and V of one layer, from the SVD of its gradient, its weight or its activations."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.nn import functional

from zoray.schema.trainables import MAX_SUBSPACE_RANK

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
