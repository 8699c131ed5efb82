"""Losses, one number per row, added up in float64.

A float32 mean loss near 10 has a resolution of 1e-6. At epsilon = 1e-3 that makes a slope a multiple of 5e-4. So each
token's loss is computed in float32, and everything from there on in float64.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from zoray.ledger.evaluation import NO_CLASS, ClassCounts, Evaluation
from zoray.model.forward.batch import Batch, in_parts
from zoray.spsa.methods.base import total

LOST = -1
"""The count of a held-out row whose reward has failed. Its whole evaluation then has no score."""


@dataclass(frozen=True, slots=True)
class RowLosses:
    """The losses of a batch, with one entry for each row.

    Attributes:
        sums: Loss of each row, summed over its targets; float64 (rows,).
        counts: Number of each row's targets; int64 (rows,).
        correct: Whether a classifier's most likely class is the right one; (rows,). Default: None.
        scores: Score that an evaluation gives each output, where higher is better; float64 (rows,). Default: None.
        outputs: Log-likelihoods of the label words, or the logits if they exist as a whole. Default: None.
        tokens: Loss at each label, and 0 elsewhere, if the targets are tokens; (rows, T). Default: None.
        classes: True classes in a classification's evaluation; (rows,), or multi-hot (rows, classes). Default: None.

    Example:
        Two rows, with three targets and with one:

        >>> losses = zoray.RowLosses(sums=torch.tensor([6.0, 4.0]), counts=torch.tensor([3, 1]))
        >>> losses.mean()
        2.5
    """

    sums: torch.Tensor
    counts: torch.Tensor
    correct: torch.Tensor | None = None
    scores: torch.Tensor | None = None
    outputs: torch.Tensor | None = None
    tokens: torch.Tensor | None = None
    classes: torch.Tensor | None = None

    @property
    def by_token(self) -> torch.Tensor:
        """Return `tokens`, which a language model's losses have."""
        assert self.tokens is not None
        return self.tokens

    def split(self, sizes: Sequence[int]) -> list[RowLosses]:
        """Return the losses of consecutive parts with these numbers of rows."""
        tensors = self.sums, self.counts, self.correct, self.scores, self.outputs
        columns = [[None] * len(sizes) if tensor is None else torch.split(tensor, list(sizes)) for tensor in tensors]
        return [RowLosses(*part) for part in zip(*columns, strict=True)]

    def mean(self) -> float:
        """Return the mean over all targets, or NaN where there is none."""
        return float(self.sums.sum() / self.counts.sum())

    def noise(self) -> float | None:
        """Return a sample with mean 0 and the variance of `mean`, or None without two rows with a target.

        It is (m_1 - m_2) sqrt(n_1 n_2) / n, with the means m of n_1 and n_2 targets in the two halves of the rows.
        """
        sums: list[float] = self.sums.tolist()
        counts: list[int] = self.counts.tolist()
        used = [row for row, count in enumerate(counts) if count]
        if len(used) < 2:
            return None
        middle = used[len(used) // 2]
        n_1 = sum(counts[:middle])
        n_2 = sum(counts[middle:])
        return (total(sums[:middle]) / n_1 - total(sums[middle:]) / n_2) * math.sqrt(n_1 * n_2) / (n_1 + n_2)

    def summary(self) -> Evaluation:
        """Return the sums that an evaluation reports, over the rows that have a target."""
        if (self.counts == LOST).any():
            return Evaluation(math.nan, math.nan, 0)
        losses = (self.sums / self.counts)[self.counts > 0]
        correct = None if self.correct is None else int(self.correct.sum())
        score = None if self.scores is None else float(self.scores.sum())
        squares = float(losses.square().sum())
        return Evaluation(float(losses.sum()), squares, len(losses), correct, score, class_counts=self._class_counts())

    def _class_counts(self) -> ClassCounts | None:
        if self.classes is None or self.outputs is None or self.correct is None:
            return None
        has_target = self.counts.cpu() > 0
        true = self.classes.cpu()[has_target]
        outputs = self.outputs.cpu()[has_target]
        if true.dim() == 1:
            predicted = outputs.argmax(1)
        else:  # a pair for each label that is true or predicted
            rows, labels = ((true > 0.5) | (outputs > 0)).nonzero(as_tuple=True)
            predicted = labels.where(outputs[rows, labels] > 0, NO_CLASS)
            true = labels.where(true[rows, labels] > 0.5, NO_CLASS)
        cells = Counter(zip(true.tolist(), predicted.tolist(), strict=True))
        return tuple((*cell, count) for cell, count in sorted(cells.items()))


LossFunction = Callable[[nn.Module, Batch], RowLosses]
"""A loss of the user's own. It returns one entry per row of the batch, in order."""


def evaluate_in_parts(batch: Batch, evaluate: Callable[[Batch], RowLosses]) -> Evaluation:
    """Return the sums over a batch of held-out examples."""
    return Evaluation.total(in_parts(batch, lambda part: evaluate(part).summary()))
