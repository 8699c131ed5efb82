"""Which batches a causal language model reads as `PackedRows`, to spend nothing on padding or a shared prefix.

Only attention looks at other tokens, and it is given one row at a time. That does not hold for every model, such as one
with convolutions or state spaces, so `keeps_rows_apart` tries it.
"""

from __future__ import annotations

import logging
import math
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.errors import reason
from zoray.model.forward.batch import Batch, batch_device
from zoray.model.forward.buckets import padded_size
from zoray.model.forward.kernels import Kernel
from zoray.model.forward.model_loss import Inputs, Layout, ModelLoss
from zoray.model.forward.packed_rows import RowTree
from zoray.model.forward.shared_prefixes import saved_tokens
from zoray.shards.blocks import text_modules
from zoray.shards.process_group import peer_failed
from zoray.shards.sweeps import Sweeps
from zoray.system.devices import device_failed
from zoray.system.transfers import on_host

_TRIAL_TOKENS = 9

_ATTENTION = {"attention", "full_attention", "sliding_attention", "chunked_attention"}

OTHER_LAYERS = "it has layers other than attention that look at other tokens"
OTHER_OUTPUTS = "in the self-check, a packed row got other outputs than it gets alone"
"""Reasons for `refuse_packing`."""


class PackedLoss(ModelLoss):
    """A `ModelLoss` whose model reads packed rows. It takes one forward, as sharded weights need.

    A batch that cannot be packed stays as it is: one that is padded on the left, or has rows beyond a sliding window.

    Args:
        shares: Whether the rows compute a shared prefix once. None leaves it to `saved_tokens`, for each batch.
        copies: Number of times that a batch repeats its rows. The model gets a row for each copy, which SPSA runs at a
            point of its own.
    """

    def __init__(
        self, model: nn.Module, shifted: bool, head: nn.Linear | None, shares: bool | None = False, copies: int = 1
    ) -> None:
        super().__init__(model, shifted, head)
        self.shares = shares
        self.copies = copies

    @classmethod
    def of(cls, plain: ModelLoss, shares: bool | None = False, copies: int = 1) -> PackedLoss:
        """Return the packed form of a loss."""
        return cls(plain.model, plain.shifted, plain.head, shares, copies)

    def lay_out(self, batch: Batch) -> Layout:
        """Return the batch as packed rows, without the last token of each: nothing follows that."""
        if not can_pack(self, batch, self.copies):
            return super().lay_out(batch)
        rows = _read_tokens(batch, self.copies)
        tree = RowTree(rows, saved_tokens(rows) > 0 if self.shares is None else self.shares)
        record = tree.in_bucket if Kernel.ATTENTION in self.kernels else tree.on
        packed = record(batch_device(batch), self.copies)
        size = len(packed.tokens)
        paths = tree.paths(batch["input_ids"].shape[1])
        outputs = torch.cat([paths + copy * size for copy in range(self.copies)])
        return Layout(Inputs(packed, None, (self.copies, size), packed.is_fixed), outputs)


def can_pack(losses: object, batch: Batch, copies: int = 1) -> bool:
    """Return whether one of the `copies` in a batch can be packed, if the self-check has found that its model can."""
    if not (isinstance(losses, ModelLoss) and losses.shifted and _has_only_tokens(losses, batch)):
        return False
    mask = on_host(batch["attention_mask"])
    is_padded_on_the_right = not (mask[:, 1:] > mask[:, :-1]).any()
    tokens = padded_size(int(mask.sum()) // copies + 1)
    return is_padded_on_the_right and can_pack_length(losses.model, mask.shape[1], tokens)


def saved_share(losses: object, batch: Batch) -> float:
    """Return the share of a batch's tokens that a tree does not compute again, or 0 if the batch is not run as one."""
    if not can_pack(losses, batch):
        return 0.0
    rows = _read_tokens(batch)
    return saved_tokens(rows) / sum(map(len, rows))


def _read_tokens(batch: Batch, copies: int = 1) -> list[list[int]]:
    """Return the tokens of each row of the first copy, without its last one."""
    count = len(batch["input_ids"]) // copies
    lengths = (on_host(batch["attention_mask"])[:count].sum(1) - 1).clamp(min=1).tolist()
    return [ids[:length] for ids, length in zip(on_host(batch["input_ids"])[:count].tolist(), lengths, strict=True)]


def last_row(way: ModelLoss, tokens: torch.Tensor) -> torch.Tensor:
    """Return the hidden states of the last of some rows of equal length, without those of its last token."""
    return way.states({"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens})[-1, :-1]


def keeps_rows_apart(losses: object, batch: Batch, memory: Sweeps | None = None) -> bool:
    """Return whether a packed row gets the output that it gets alone, whatever comes before it.

    If it does not, warn, unless the task is one whose rows are never packed.

    Args:
        memory: The model's weight store. The three forwards share a sweep, and its shards agree on the result.
    """
    if not (isinstance(losses, ModelLoss) and reads_plain_text(losses, batch)):
        return False
    if "position_ids" not in losses.accepted:
        return refuse_packing(losses.model, "its forward does not take position_ids")
    if not has_only_attention(losses.model):
        return refuse_packing(losses.model, OTHER_LAYERS)
    packing = PackedLoss.of(losses)
    # On made-up tokens, a model can magnify rounding errors.
    text = batch["input_ids"][0].repeat(_TRIAL_TOKENS)[:_TRIAL_TOKENS]
    tokens = torch.stack([text.flip(0), text // 2, text])

    memory = memory or Sweeps()
    forwards = [partial(last_row, losses, tokens[2:]), *(partial(last_row, packing, tokens[[k, 2]]) for k in (0, 1))]
    with torch.no_grad():
        try:
            alone, one, other = memory.sweep_alike(forwards)
        except Exception as error:  # whatever a model may do with inputs that it does not expect
            if device_failed(error) or peer_failed(error):
                raise
            return refuse_packing(losses.model, f"the self-check has failed: {reason(error)}")
    is_equal = torch.equal(one, other) and differ_by_rounding(one, alone, alone.dtype)
    return not memory.total(int(not is_equal)) or refuse_packing(losses.model, OTHER_OUTPUTS)


def reads_plain_text(losses: ModelLoss, batch: Batch) -> bool:
    """Return whether a loss is that of a causal language model with a plain head, whose only inputs are tokens."""
    return losses.head is not None and losses.shifted and _has_only_tokens(losses, batch)


def _has_only_tokens(losses: ModelLoss, batch: Batch) -> bool:
    return batch.keys() & losses.accepted - {"labels"} == {"input_ids", "attention_mask"}


def refuse_packing(model: Any, why: str) -> bool:
    """Warn that a model's rows cannot be packed, and return False."""
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    text = "packing is off for %s: %s. Padded rows give the same result in more time and memory"
    logging.getLogger(__name__).warning(text, type(base).__name__, why)
    return False


def differ_by_rounding(actual: torch.Tensor, expected: torch.Tensor, dtype: torch.dtype) -> bool:
    """Return whether two outputs of a model are equal but for the rounding of its dtype."""
    return bool((actual - expected).abs().mean() <= max(1e-4, 8 * torch.finfo(dtype).eps) * expected.abs().mean())


def can_pack_length(model: Any, longest: int, total: int) -> bool:
    """Return whether each token attends to all before it in its row, whatever its place in the packed row."""
    settings = model.config.get_text_config()
    window = min(getattr(settings, name, None) or math.inf for name in ("sliding_window", "attention_chunk_size"))
    # From `floor_scale` on, Llama 4 scales a query by its column, and not by its position id.
    return longest <= window and total < (getattr(settings, "floor_scale", None) or math.inf)


def has_only_attention(model: Any) -> bool:
    """Return whether no block has a convolution or declares another kind. A short trial may miss what those carry."""
    kinds = getattr(model.config.get_text_config(), "layer_types", None) or ()
    has_convolution = any(isinstance(module, torch.nn.Conv1d) for module in text_modules(model).values())
    return set(kinds) <= _ATTENTION and not has_convolution
