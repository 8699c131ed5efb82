"""Runs a batch in parts if it does not fit into memory.

A part is collated anew from its examples, so the rows of an example stay together, and short ones lose the padding
of a long one. Nothing is remembered: a batch that fits gives the same bits as on a machine where all do.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import numpy as np
import numpy.typing as npt
import torch

from zoray.devices import out_of_memory
from zoray.evaluation import Evaluation
from zoray.forward.batch import Batch
from zoray.forward.loss import RowLosses

_T = TypeVar("_T")
Indices = npt.NDArray[np.int64]


class Divisible(dict[str, torch.Tensor]):
    """A batch that knows how it was made.

    Attributes:
        collate: returns the batch of some examples.
        ids: The indices of its examples. In a matrix they are the first column, and the others are for `collate`.
        max_tokens: is the key `memory.max_tokens`.
    """

    def __init__(self, collate: Callable[[Indices], Batch], ids: Indices) -> None:
        super().__init__(collate(ids))
        self.collate = collate
        self.ids = ids
        self.max_tokens: int | None = None
        self._device: str | None = None

    def place(self, device: str | None, max_tokens: int | None) -> Divisible:
        """Move the batch and its future parts to a device, give them a limit, and return the batch."""
        self._device = device
        self.max_tokens = max_tokens
        self.update({name: tensor.to(device) for name, tensor in self.items()})
        return self

    def halves(self) -> Iterator[Divisible]:
        """Yield the batches of the first and the second half of the examples."""
        for ids in np.array_split(self.ids, 2):
            yield Divisible(self.collate, ids).place(self._device, self.max_tokens)


def in_parts(batch: Batch, work: Callable[[Batch], _T]) -> Iterator[_T]:
    """Yield `work(batch)`, or else the results of its halves in their order, which are split again if they must be."""
    if not isinstance(batch, Divisible):
        yield work(batch)
    elif len(batch.ids) == 1:
        yield _alone(batch, work)
    elif (result := if_it_fits([batch], lambda: work(batch))) is not None:
        yield result
    else:
        for half in batch.halves():
            yield from in_parts(half, work)


def evaluate_in_parts(batch: Batch, evaluate: Callable[[Batch], RowLosses]) -> Evaluation:
    """Return the sums over a batch of held-out examples."""
    return Evaluation.total(in_parts(batch, lambda part: evaluate(part).summary()))


def if_it_fits(batches: Sequence[Batch], work: Callable[[], _T]) -> _T | None:
    """Do some work that runs all these batches at once. Return None if they are too large, and can be split."""
    first = batches[0]
    if not isinstance(first, Divisible):
        return work()
    if first.max_tokens is not None:
        rows, widths = zip(*map(_shape, batches), strict=True)
        if sum(rows) * max(widths) > first.max_tokens:
            return None
    try:
        return work()
    except Exception as error:
        if not out_of_memory(error.__cause__ or error):
            raise
    gc.collect()  # not in the handler, whose traceback holds the activations
    logging.getLogger(__name__).warning(
        "a batch does not fit into memory, and is split. Its result can differ by rounding from that on a larger "
        "machine; memory.max_tokens splits alike everywhere, and saves the failed attempts"
    )
    return None


def _alone(batch: Divisible, work: Callable[[Batch], _T]) -> _T:
    try:
        return work(batch)
    except Exception as error:
        cause = error.__cause__ or error
        if out_of_memory(cause):
            cause.add_note(f"Example {batch.ids.flat[0] + 1}, of {_shape(batch)[1]} tokens, does not fit even alone.")
        raise


def _shape(batch: Batch) -> tuple[int, int]:
    """Return the rows and the width of a batch's tokens."""
    tokens = batch["input_ids"] if "input_ids" in batch else next(iter(batch.values()))
    return len(tokens), tokens[0].numel()
