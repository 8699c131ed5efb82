"""Batches: joining, splitting and padding their rows, and running one in parts if it does not fit into memory.

Such a part is collated anew from its examples, so the rows of an example stay together, and short ones lose the padding
of a long one. Nothing is remembered: a batch that fits gives the same bits as on a machine where all do.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from zoray.errors import DataError
from zoray.model.forward.rows import RowsUnclear
from zoray.shards.lockstep import Lockstep
from zoray.system.devices import out_of_memory
from zoray.system.graphs import before_graphs
from zoray.system.transfers import host_copy, on_host, upload_all, with_host_copy

Batch = Mapping[str, torch.Tensor]
"""input_ids and attention_mask (rows, width), labels (rows, width) or (rows,); all int64.

A multi-label classification has labels (rows, classes), float32.
"""

TEMPERATURE = "_temperature"
"""Name of a batch's scalar that divides the logits. Names that begin with `_` do not reach the model."""

MASKED = "_masked"
"""Name of a scalar that only the batches of a masked language model have, whose labels stand at their masks."""

IGNORED = -100
"""Label of rows and tokens that are no targets, as in `torch` and `transformers`."""

_OF_TOKENS = {"input_ids", "attention_mask", "labels"}
_NOT_OF_TOKENS = {"words", "prompt_ids", "prompt_mask", "references", "chats"}


_forced_splits = 0
Indices = npt.NDArray[np.int64]


def count_rows(batch: Batch) -> int:
    """Return the number of rows: those of `labels`, or of the first tensor if it has none."""
    if not batch:
        raise DataError("The batch is empty.")
    return len(batch["labels"] if "labels" in batch else next(iter(batch.values())))


def count_examples(batch: Batch) -> int:
    """Return the number of examples. One with several candidates may have a row for each."""
    return int((on_host(batch["candidate"]) == 0).sum()) if "candidate" in batch else count_rows(batch)


def count_tokens(batch: Batch) -> int:
    """Return the number of tokens without padding, or 0 if no mask tells it."""
    return int(on_host(batch["attention_mask"]).sum()) if "attention_mask" in batch else 0


def batch_device(batch: Batch) -> torch.device:
    """Return the device of a batch's first tensor."""
    return next(iter(batch.values())).device


def upload_batch(batch: Batch, device: str | torch.device) -> Batch:
    """Return a batch on a device. Its tensors keep their host copies (`system.transfers`)."""
    return dict(zip(batch, upload_all(list(batch.values()), device), strict=True))


def by_host(make: Callable[[Sequence[Batch]], Batch], batches: Sequence[Batch]) -> Batch:
    """Return what a function makes of batches. It gets their host copies if all have some, so that the result does."""
    copies = [{name: copy for name in batch if (copy := host_copy(batch[name])) is not None} for batch in batches]
    if list(map(len, copies)) != list(map(len, batches)):
        return make(batches)
    return upload_batch(make(copies), batch_device(batches[0]))


def has_rows(tensor: torch.Tensor, rows: int) -> bool:
    """Return whether a tensor of a batch has an entry for each row. Otherwise all rows share it."""
    return tensor.dim() > 0 and len(tensor) == rows


def join_batches(batches: Sequence[Batch], padding: int = 0) -> Batch:
    """Concatenate the rows of all batches. Tokens are padded with `padding`, labels with -100, and the rest with 0.

    Raises:
        RowsUnclear: The batches differ in a tensor that has no rows.
    """
    first = batches[0]
    if len(batches) == 1:
        return first
    joined = {}
    for name, tensor in first.items():
        tensors = [batch[name] for batch in batches]
        if has_rows(tensor, count_rows(first)):
            joined[name] = _concatenate(name, tensors, padding)
        elif all(torch.equal(tensor, other) for other in tensors[1:]):
            joined[name] = tensor
        else:
            raise RowsUnclear("batches differ in what all of their rows share")
    return joined


def split_batch(batch: Batch, sizes: Sequence[int]) -> list[Batch]:
    """Split a batch into parts with these numbers of rows. This undoes `join_batches`, but for the padding."""

    def split(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
        if not has_rows(tensor, sum(sizes)):
            return [tensor] * len(sizes)
        parts = torch.split(tensor, list(sizes))
        copy = host_copy(tensor)
        return parts if copy is None else list(map(with_host_copy, parts, torch.split(copy, list(sizes))))

    parts = {name: split(tensor) for name, tensor in batch.items()}
    return [{name: part[number] for name, part in parts.items()} for number in range(len(sizes))]


def resize_batch(batch: Batch, count: int) -> Batch:
    """Return the batch's first `count` rows. Missing ones are made of the tokens of others."""
    rows = count_rows(batch)

    def row(tensor: torch.Tensor, index: int) -> torch.Tensor:
        source = tensor[index % rows]
        # The first half with each token twice, the first third with each three times, ...
        return source[torch.arange(len(source)) // (index // rows + 1)] if source.dim() else source

    return {
        name: torch.stack([row(tensor, index) for index in range(count)]) if has_rows(tensor, rows) else tensor
        for name, tensor in batch.items()
    }


def cut_rows(batch: Batch, width: int) -> Batch:
    """Return a language model's batch with only the first tokens of its rows. One that loses all labels gets one.

    A batch with other inputs than text stays whole, since tokens may refer to those.
    """
    others = {name for name, tensor in batch.items() if tensor.dim() > 1} - {*_OF_TOKENS, *_NOT_OF_TOKENS}
    if others or not batch.keys() >= _OF_TOKENS or batch["input_ids"].shape[1] <= width:
        return batch
    cut = {name: batch[name][:, :width].clone() for name in _OF_TOKENS}
    has_none = ~predicts_label({**batch, **cut}).any(1)
    cut["labels"][has_none, -1] = cut["input_ids"][has_none, -1]
    return {**batch, **cut}


def shorten_rows(batch: Batch, width: int) -> Batch:
    """Return a batch whose rows have only their first token, and those up to their last label or their end.

    One more token follows, so that padded rows keep some padding. A batch with other inputs than text stays whole.
    """
    of_tokens = {name for name, tensor in batch.items() if tensor.dim() > 1} - _NOT_OF_TOKENS
    is_text = {"input_ids", "attention_mask"} <= of_tokens <= {*_OF_TOKENS, "token_type_ids"}
    if not is_text or batch["input_ids"].shape[1] <= width:
        return batch
    labels = batch["labels"]
    is_wanted = batch["attention_mask"] != 0
    if are_tokens(labels) and labels.shape == is_wanted.shape:
        is_wanted = labels != IGNORED
    else:  # classes, or a decoder's tokens
        of_tokens.discard("labels")
    places = torch.arange(is_wanted.shape[1], device=labels.device)
    ends = ((is_wanted * places).amax(1, keepdim=True) + 2).clamp(width, len(places))
    kept = ends - width + places[:width]
    kept[:, 0] = 0
    return {**batch, **{name: batch[name].gather(1, kept) for name in of_tokens}}


def pad_to_width(name: str, tensor: torch.Tensor, width: int, padding: int = 0) -> torch.Tensor:
    """Pad the second dimension of a batch's tensor to this size. Prompts are padded on the left.

    Args:
        padding: Token to pad with. A mask hides it, but a classifier over a decoder looks for the last token before it.
    """
    missing = width - tensor.shape[1]
    if not missing:
        return tensor
    edge = (missing, 0) if name.startswith("prompt") else (0, missing)
    value = {"input_ids": padding, "labels": IGNORED}.get(name, 0)
    return functional.pad(tensor, (0, 0) * (tensor.dim() - 2) + edge, value=value)


def are_tokens(labels: torch.Tensor) -> bool:
    """Return whether labels are tokens, and not classes or numbers."""
    return labels.dim() == 2 and not labels.is_floating_point()


def at_masks(tokens: torch.Tensor, positions: torch.Tensor, words: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the `labels` of a masked language model, and `MASKED`. Each row has one position, and one word."""
    labels = torch.full_like(tokens, IGNORED).scatter_(1, positions[:, None], words[:, None])
    return {"labels": labels, MASKED: tokens.new_ones(())}


def predicts_label(batch: Batch) -> torch.Tensor:
    """Return where a language model predicts a label: before it, or at its mask; bool (rows, length)."""
    is_label = batch["labels"] != IGNORED
    return is_label if MASKED in batch else functional.pad(is_label[:, 1:], (0, 1))


def _concatenate(name: str, tensors: list[torch.Tensor], padding: int) -> torch.Tensor:
    if tensors[0].dim() > 1:
        width = max(tensor.shape[1] for tensor in tensors)
        tensors = [pad_to_width(name, tensor, width, padding) for tensor in tensors]
    return torch.cat(tensors)


class Divisible(dict[str, torch.Tensor]):
    """A batch that can collate any of its examples again.

    Attributes:
        collate: Function that returns the batch of some examples.
        ids: The indices of its examples. In a matrix they are the first column, and the others are for `collate`.
        max_tokens: The key `memory.max_tokens`.
        lockstep: The rounds of a replica's shards. A shard splits a batch only by `max_tokens`. It cannot try again
            after a lack of memory, because the other shards take part in each of its forwards.
    """

    def __init__(self, collate: Callable[[Indices], Batch], ids: Indices) -> None:
        super().__init__(collate(ids))
        self.collate = collate
        self.ids = ids
        self.max_tokens: int | None = None
        self.lockstep: Lockstep | None = None
        self._device: str | None = None

    def place(self, device: str | None, max_tokens: int | None, lockstep: Lockstep | None = None) -> Divisible:
        """Move the batch and its future parts to a device, give them a limit, and return the batch."""
        self._device = device
        self.max_tokens = max_tokens
        self.lockstep = lockstep
        if device is not None:
            self.update(upload_batch(self, device))
        return self

    def part(self, ids: Indices) -> Divisible:
        """Return the batch of some of the examples."""
        return Divisible(self.collate, ids).place(self._device, self.max_tokens, self.lockstep)


def in_parts[T](batch: Batch, work: Callable[[Batch], T], idle: Callable[[Batch], object] | None = None) -> Iterator[T]:
    """Yield the results of `in_halves`, in step with the replica's other shards. The caller must take all of them.

    Args:
        idle: What `keep_up` calls. Default: `work`.
    """

    def announced(part: Batch) -> T:
        announce(part)
        return work(part)

    yield from in_halves(batch, announced)
    keep_up(batch, idle or work)


def announce(batch: Batch) -> None:
    """Tell the replica's other shards that this one runs a batch, or a part of one (`shards.lockstep`)."""
    if isinstance(batch, Divisible) and batch.lockstep:
        batch.lockstep.announce()


def keep_up(batch: Batch, idle: Callable[[Batch], object]) -> None:
    """After a batch's last part, call `idle` with one of its examples for as long as other shards have parts."""
    if isinstance(batch, Divisible) and batch.lockstep:
        batch.lockstep.keep_up(lambda: idle(batch.part(batch.ids[-1:])))


def in_halves[T](batch: Batch, work: Callable[[Batch], T]) -> Iterator[T]:
    """Yield `work(batch)`, or else the results of its halves in their order, which are split again if they must be."""
    if not isinstance(batch, Divisible):
        yield work(batch)
    elif len(batch.ids) == 1:
        with smallest_part(f"Example {batch.ids.flat[0] + 1}, of {_shape(batch)[1]} tokens,"):
            result = before_graphs(lambda: work(batch))
        yield result
    elif (whole := if_it_fits([batch], lambda: work(batch))) is not None:
        yield whole
    else:
        for ids in np.array_split(batch.ids, 2):
            yield from in_halves(batch.part(ids), work)


def if_it_fits[T](batches: Sequence[Batch], work: Callable[[], T]) -> T | None:
    """Do some work that runs all these batches at once. Return None if they are too large, and can be split."""
    first = batches[0]
    if not isinstance(first, Divisible):
        return work()
    if first.max_tokens is not None:
        rows, widths = zip(*map(_shape, batches), strict=True)
        if sum(rows) * max(widths) > first.max_tokens:
            return None
    return work() if first.lockstep else unless_out_of_memory(work)


def forced_splits() -> int:
    """Return how often this process has split a batch for lack of memory."""
    return _forced_splits


def unless_out_of_memory[T](work: Callable[[], T]) -> T | None:
    """Do some work on a batch that can be split. Return None if it runs out of memory."""
    global _forced_splits
    try:
        return before_graphs(work)
    except Exception as error:
        if not out_of_memory(error.__cause__ or error):
            raise
    _forced_splits += 1
    gc.collect()  # not in the handler, whose traceback holds the activations
    logging.getLogger(__name__).warning(
        "a batch does not fit into memory, and is split. Its result can differ by rounding from that on a larger "
        "machine; memory.max_tokens splits alike everywhere, and saves the failed attempts"
    )
    return None


@contextmanager
def smallest_part(name: str) -> Iterator[None]:
    """Note in a lack of memory during the block what it is that cannot be split."""
    try:
        yield
    except Exception as error:
        cause = error.__cause__ or error
        if out_of_memory(cause):
            cause.add_note(f"{name} does not fit even alone.")
        raise


def _shape(batch: Batch) -> tuple[int, int]:
    """Return the rows and the width of a batch's tokens."""
    tokens = batch["input_ids"] if "input_ids" in batch else next(iter(batch.values()))
    return len(tokens), tokens[0].numel()
