"""The record of a batch's labeled tokens, and their cross entropies from logits that come a slice at a time.

The logits of a slice of the vocabulary stay in a CPU's cache, and those of all tokens never exist together.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from zoray.model.forward.batch import IGNORED, TEMPERATURE, Batch
from zoray.model.forward.buckets import longest_bound, padded_labels
from zoray.model.forward.frozen_head import FrozenLogits
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.token_rows import Logits
from zoray.system.transfers import on_host, upload_all

_SHORT_ANSWER = 8
"""Labeled tokens of a row up to which logits are computed in float32. In 16 bits their rounding is larger than what a
perturbation changes, and only over many tokens does it average out."""

_CPU_LOGITS = 1 << 20
_GPU_LOGITS = 1 << 26
"""Numbers of logits that exist at a time."""

_WIDEST = 1 << 14
"""Tokens of the vocabulary in a slice. Of 16-bit weights, a slice may be copied to float32."""


class Labels(NamedTuple):
    """The labeled tokens of a batch, on its device.

    Attributes:
        places: Which of the model's outputs predicts each label, counted through all rows; (labels,).
        rows: The batch's row of each label, (labels,).
        targets: Each label, and then its row's `words`, which could stand in its place; (labels, 1 + words).
        cells: The place of each label in a table of `width` columns, whose rows are those of the batch; (labels,).
            Padding lies in one more row.
        counts: Number of each row's labels, (rows,).
        temperature: Divisor of the logits.
        in_float32: Whether the answers are so short that their logits need that precision.
    """

    places: torch.Tensor
    rows: torch.Tensor
    targets: torch.Tensor
    cells: torch.Tensor
    counts: torch.Tensor
    width: int
    temperature: float
    in_float32: bool

    def by_row(self, costs: torch.Tensor) -> RowLosses:
        """Return the rows' losses from the labels' `cross_entropies`. Their `tokens` have `width` columns."""
        rows = len(self.counts)
        by_token = costs.new_zeros((rows + 1) * self.width).index_put_((self.cells,), costs[:, 0])
        by_token = by_token.view(-1, self.width)[:rows]
        likelihoods = None
        if words := costs.shape[1] - 1:
            likelihoods = costs.new_zeros(rows + 1, words).index_put_((self.cells // self.width,), -costs[:, 1:])[:rows]
        return RowLosses(by_token.sum(1), self.counts, outputs=likelihoods, tokens=by_token)


def find_labels(batch: Batch, shifted: bool, outputs: torch.Tensor, padded_tokens: int = 0) -> Labels:
    """Return a batch's labels.

    Args:
        batch: Batch with `labels` (rows, T). With `words` (rows, n), a row has one label.
        shifted: Whether the output at t predicts the label at t + 1.
        outputs: The place of each of the batch's tokens among the model's outputs, on the CPU; (rows, T).
        padded_tokens: The number of those outputs if it is that of a bucket. The labels are then padded too.
    """
    labels = on_host(batch["labels"])
    words = on_host(batch["words"]) if "words" in batch else None
    chosen = labels != IGNORED
    if shifted:
        chosen[:, 0] = False
    row, column = chosen.nonzero(as_tuple=True)
    count = len(row)
    places = outputs[row, column - int(shifted)]
    targets = labels[row, column][:, None]
    if words is not None:
        targets = torch.cat([targets, words[row]], 1)
    missing = padded_labels(count, padded_tokens) - count if padded_tokens else 0
    width = longest_bound(labels.shape[1]) if padded_tokens else labels.shape[1]
    # The padding is spread out, because a GPU adds the gradients of equal indices one after the other.
    spread = torch.arange(missing, device="cpu")
    parts = [
        torch.cat([places, spread % max(1, padded_tokens)]),
        functional.pad(row, (0, missing)),
        functional.pad(targets, (0, 0, 0, missing)),
        torch.cat([row * width + column, len(labels) * width + spread % width]),
        chosen.sum(1),
    ]
    places, rows, targets, cells, counts = upload_all(parts, batch["labels"].device)
    temperature = float(on_host(batch[TEMPERATURE])) if TEMPERATURE in batch else 1.0
    return Labels(places, rows, targets, cells, counts, width, temperature, count <= _SHORT_ANSWER * len(labels))


def in_order(rows: int, width: int) -> torch.Tensor:
    """Return the `outputs` of `find_labels` for a model that reads padded rows."""
    return torch.arange(rows * width, device="cpu").view(rows, width)


def logits_of_tokens(logits: torch.Tensor, places: torch.Tensor) -> Logits:
    """Return the logits of some tokens, from logits (rows, T, vocabulary) that exist as a whole."""
    flat = logits.flatten(0, 1)
    if not logits.requires_grad:
        return lambda part: flat[places, part]
    # The gradient of each slice would have the size of all logits. That of a split is made once.
    slices = torch.split(flat[places], _slice_width(len(places), logits.is_cuda), 1)
    return lambda part: slices[part.start // slices[0].shape[1]]


def cross_entropies(logits: Logits, vocabulary: int, labels: Labels, checkpointing: bool = False) -> torch.Tensor:
    """Return -log p of each target, float64 and in the shape of `labels.targets`.

    Args:
        checkpointing: Whether a backward pass computes the logits of each slice again, and keeps none.
    """
    targets = labels.targets
    width = _slice_width(len(targets), targets.is_cuda)
    if isinstance(logits, FrozenLogits) and targets.shape[1] == 1:
        return logits.cross_entropies(targets, labels.temperature, width)
    starts = torch.arange(0, vocabulary, width, device=targets.device)[:, None, None]
    wanted = targets - starts  # (slices, tokens, targets of a token)
    columns = wanted.clamp(0, width - 1).minimum(vocabulary - 1 - starts)

    def of_slice(start: int, column: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the log-sum-exp of a slice, and its logits at some columns."""
        values = logits(slice(start, min(start + width, vocabulary))).float()
        if labels.temperature != 1:
            values = values / labels.temperature
        return values.logsumexp(1), values.gather(1, column)

    run = partial(checkpoint, of_slice, use_reentrant=False, preserve_rng_state=False) if checkpointing else of_slice
    sums, at_columns = zip(*map(run, range(0, vocabulary, width), columns.unbind()), strict=True)
    at_targets = torch.stack(at_columns).where(columns == wanted, 0.0).sum(0)
    return torch.stack(sums).double().logsumexp(0)[:, None] - at_targets.double()


def _slice_width(tokens: int, on_gpu: bool) -> int:
    return max(256, min(_WIDEST, (_GPU_LOGITS if on_gpu else _CPU_LOGITS) // max(1, tokens)))
