"""Functions of `zoray.data` that only earlier releases had."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch.nn.utils.rnn import pad_sequence

from zoray._core.forward.batch import IGNORED, Batch


def split_batch(rows: Sequence[torch.Tensor], starts: torch.Tensor, pad_id: int) -> Batch:
    """Return an encoder-decoder's batch: sources as `input_ids`, and targets as `labels` with a width of their own."""
    sources = [row[:start] for row, start in zip(rows, starts.tolist(), strict=True)]
    targets = [row[start:] for row, start in zip(rows, starts.tolist(), strict=True)]
    return {
        "input_ids": _padded(sources, pad_id),
        "attention_mask": _padded([torch.ones_like(source) for source in sources], 0),
        "labels": _padded(targets, IGNORED),
    }


def _padded(rows: Sequence[torch.Tensor], value: int) -> torch.Tensor:
    return pad_sequence(list(rows), batch_first=True, padding_value=value).long()
