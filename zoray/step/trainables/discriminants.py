"""The directions among a layer's inputs that tell labels apart. They become the rows of a calibrated factor A."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch.nn import functional

_NEGLIGIBLE = 1e-3
"""Share of the inputs' size below which a difference between them may be rounding."""

_EIGH_ERROR = 1e-4
"""Share of the largest eigenvalue below which others may be rounding."""


class Shrinkage(NamedTuple):
    """How far the rows of A keep from fitting the recorded labels.

    Attributes:
        ridge: Whitening shrinks the directions whose sum of squares exceeds this many squared norms of a typical input.
        unlabeled: Size of the inputs' leading direction if it says nothing of the labels. One that decides them has 1.
        shift: Size of the row that moves all examples alike, relative to the others together.
    """

    ridge: float = 1.0
    unlabeled: float = 0.2
    shift: float = 0.4

    @classmethod
    def for_classes(cls, examples: int) -> Shrinkage:
        """Return one that grows with the standard error of the classes' means. Any few dozen rows can be separated."""
        error = math.sqrt(128 / examples)
        return cls(ridge=error, unlabeled=error / 2, shift=0.7)


_FOR_TOKENS = Shrinkage()


def input_directions(
    inputs: torch.Tensor, labels: torch.Tensor, rank: int, shrinkage: Shrinkage = _FOR_TOKENS
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return up to `rank` rows whose products with the inputs have an RMS of 1, and the size that each deserves.

    The last row is the mean input, which shifts all outputs alike. The others are at a right angle to it. They are
    those of a regularized linear discriminant analysis, whose classes are the labels, and then principal components.
    It works on a tokens x tokens matrix, however wide the layer.

    Args:
        inputs: Inputs of a layer, (tokens, in).
        labels: Their labels, (tokens, n). Equal rows are a class.
    """
    mean = inputs.mean(0)
    shift = functional.normalize(mean, dim=0)
    centered = inputs - mean
    centered -= torch.outer(centered @ shift, shift)

    squares, axes = torch.linalg.eigh(centered @ centered.t())
    kept = squares > _NEGLIGIBLE**2 * inputs.square().sum() + _EIGH_ERROR * squares[-1]
    squares = squares[kept]
    axes = axes[:, kept]
    if rank == 1 or not len(squares):
        return _with_unit_outputs(shift[None], inputs), torch.ones(1)
    damped = squares + shrinkage.ridge * squares.sum() / len(inputs)

    classes = functional.one_hot(torch.unique(labels, dim=0, return_inverse=True)[1]).float()
    class_means = (classes / classes.sum(0).sqrt()).t() @ axes * (squares / damped).sqrt()
    scatter = class_means.t() @ class_means + torch.diag(shrinkage.unlabeled**2 * squares / squares[-1])
    worth, mixtures = torch.linalg.eigh(scatter)
    worth = worth.flip(0)[: rank - 1].clamp(min=0)
    mixtures = mixtures.flip(1)[:, : rank - 1]

    rows = (mixtures.t() / (squares * damped).sqrt()) @ axes.t() @ centered
    sizes = functional.pad((worth / worth.sum()).sqrt(), (0, 1), value=shrinkage.shift)
    return _with_unit_outputs(torch.cat([rows, shift[None]]), inputs), sizes


def _with_unit_outputs(rows: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
    sizes = (rows @ inputs.t()).square().mean(1, keepdim=True).sqrt()
    return rows / sizes.where(sizes > 0, 1.0)


def class_directions(
    inputs: torch.Tensor, labels: torch.Tensor, others: torch.Tensor, rank: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return `input_directions` for a classification, whose rows also respond little to the inputs `others`.

    An adapter acts at every position. Without this, three quarters of what a direction does to the logits comes from
    positions without a label, mostly from the first token, whose activations are huge. That part is only noise.

    Args:
        others: Inputs of the layer at such positions, (tokens, in).
    """
    suppress = _suppression(others)
    rows, sizes = input_directions(suppress(inputs), labels, rank, Shrinkage.for_classes(len(inputs)))
    return suppress(rows), sizes


def _suppression(others: torch.Tensor) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return the product with (I + O^T O)^(-1/2), where O is `others` in units of their median norm."""
    norms = others.double().norm(dim=1)
    usable = norms.isfinite() & (norms > 0)
    scaled = others[usable].double() / norms[usable].median()
    squares, axes = torch.linalg.eigh(scaled @ scaled.t())
    roots = (1 + squares.clamp(min=0)).sqrt()
    removed = ((axes / (roots * (1 + roots)).sqrt()).t() @ scaled).float()
    return lambda vectors: vectors - vectors @ removed.t() @ removed
