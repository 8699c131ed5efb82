"""Runs the rows of a batch as one long row, so that a causal language model spends nothing on padding.

Only attention looks at other tokens, and it is given one row at a time. That does not hold for every model, such as one
with convolutions or state spaces, so `keeps_rows_apart` tries it.
"""

from __future__ import annotations

import logging
import math
from functools import partial
from typing import Any

import torch

from zoray.errors import reason
from zoray.model.forward.attention import as_one_row, attend, joined
from zoray.model.forward.batch import Batch
from zoray.model.forward.model_loss import ModelLoss, identity_forward
from zoray.model.forward.modules import replaced_forwards
from zoray.shards.blocks import text_modules
from zoray.shards.process_group import peer_failed
from zoray.shards.sweeps import Sweeps
from zoray.system.devices import device_failed
from zoray.system.transfers import on_host, upload_all

_TRIAL_TOKENS = 8

_ATTENTION = {"attention", "full_attention", "sliding_attention", "chunked_attention"}

OTHER_LAYERS = "it has layers other than attention that look at other tokens"
OTHER_OUTPUTS = "in the self-check, a packed row got other outputs than it gets alone"
"""Reasons for `refuse_packing`."""


class PackedLoss(ModelLoss):
    """A `ModelLoss` with a `head`, whose model reads packed rows. It takes one forward, as sharded weights need."""

    def run(self, batch: Batch, with_labels: bool = False) -> Any:
        """Return the model's output at each token of the padded batch. That of padding means nothing."""
        tokens = batch["input_ids"]
        mask = on_host(batch["attention_mask"]).bool()
        lengths = mask.sum(1)
        columns = torch.arange(mask.shape[1])
        is_padded_on_the_right = torch.equal(mask, columns < lengths[:, None])
        can_pack = is_padded_on_the_right and can_pack_length(self.model, len(columns), int(lengths.sum()))
        if with_labels or not can_pack:
            return super().run(batch, with_labels)
        rows, positions = upload_all(mask.nonzero(as_tuple=True), tokens.device)
        packed = as_one_row(tokens[rows, positions], positions, partial(_attend_by_row, lengths.tolist()))
        outputs = self.logits(super().run(packed))[0]
        return outputs.new_zeros(*tokens.shape, outputs.shape[1]).index_put((rows, positions), outputs)


def keeps_rows_apart(losses: object, batch: Batch, memory: Sweeps | None = None) -> bool:
    """Return whether a packed row gets the output that it gets alone, whatever comes before it.

    If it does not, warn, unless the task is one whose rows are never packed.

    Args:
        memory: The model's weight store. The three forwards share a sweep, and its shards agree on the result.
    """
    if not (isinstance(losses, ModelLoss) and reads_plain_text(losses, batch)):
        return False
    assert losses.head is not None
    if "position_ids" not in losses.accepted:
        return refuse_packing(losses.model, "its forward does not take position_ids")
    if not has_only_attention(losses.model):
        return refuse_packing(losses.model, OTHER_LAYERS)
    packing = PackedLoss(losses.model, losses.shifted, losses.head)
    text = batch["input_ids"][0, :_TRIAL_TOKENS]  # on made-up tokens, a model can magnify rounding errors
    tokens = torch.stack([text.flip(0), text // 2, text])

    def last_row(way: ModelLoss, rows: list[int]) -> torch.Tensor:
        return way.logits(way.run({"input_ids": tokens[rows], "attention_mask": torch.ones_like(tokens[rows])}))[-1]

    memory = memory or Sweeps()
    forwards = [partial(last_row, losses, [2]), *(partial(last_row, packing, [first, 2]) for first in (0, 1))]
    with torch.no_grad(), replaced_forwards({losses.head: identity_forward}):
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
    inputs = batch.keys() & losses.accepted - {"labels"}
    return losses.head is not None and losses.shifted and inputs == {"input_ids", "attention_mask"}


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


def _attend_by_row(
    lengths: list[int], query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None
) -> torch.Tensor:
    """Attend causally within each packed row."""
    queries, keys, values = (torch.split(tensor, lengths, 2) for tensor in (query, key, value))
    rows = zip(queries, keys, values, strict=True)
    return joined([attend(*row, scale) for row in rows])
