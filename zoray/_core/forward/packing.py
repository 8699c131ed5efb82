"""Runs the rows of a batch as one long row, so that a causal language model spends nothing on padding.

Only attention looks at other tokens, and it is given one row at a time. That does not hold for every model, such as one
with convolutions or state spaces, so `keeps_rows_apart` tries it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import copy
from functools import cache, partial
from typing import Any

import torch

from zoray._core.devices import device_failed
from zoray._core.forward.batch import Batch
from zoray._core.forward.model_loss import ModelLoss, identity_forward
from zoray._core.forward.modules import replaced_forwards
from zoray._core.memory.blocks import text_modules
from zoray._core.memory.process_group import peer_failed

_TRIAL_TOKENS = 8

_ATTENTION = {"attention", "full_attention", "sliding_attention", "chunked_attention"}


class PackedLoss(ModelLoss):
    """A `ModelLoss` with a `head`, whose model reads packed rows. It takes one forward, as sharded weights need."""

    def run(self, batch: Batch, with_labels: bool = False) -> Any:
        """Return the model's output at each token of the padded batch. That of padding means nothing."""
        tokens = batch["input_ids"]
        mask = batch["attention_mask"].cpu().bool()
        lengths = mask.sum(1)
        columns = torch.arange(mask.shape[1])
        is_padded_on_the_right = torch.equal(mask, columns < lengths[:, None])
        can_pack = is_padded_on_the_right and can_pack_length(self.model, len(columns), int(lengths.sum()))
        if with_labels or not can_pack:
            return super().run(batch, with_labels)
        extend_attention(_attention)
        rows, positions = mask.nonzero().to(tokens.device).unbind(1)
        packed: dict[str, Any] = {
            "input_ids": tokens[rows, positions][None],
            "position_ids": positions[None],
            # transformers takes a mask of four dimensions as it is, and does not make one of all pairs of tokens.
            "attention_mask": torch.ones(1, 1, 1, 1, dtype=torch.bool, device=tokens.device),
            "packed_lengths": lengths.tolist(),
        }
        outputs = self.logits(super().run(packed))[0]
        return outputs.new_zeros(*tokens.shape, outputs.shape[1]).index_put((rows, positions), outputs)


def keeps_rows_apart(losses: object, batch: Batch) -> bool:
    """Return whether a packed row gets the output that it gets alone, whatever comes before it."""
    if not isinstance(losses, ModelLoss) or losses.head is None or not losses.shifted:
        return False
    inputs = batch.keys() & losses.accepted - {"labels"}
    if "position_ids" not in losses.accepted or inputs != {"input_ids", "attention_mask"}:
        return False
    if not has_only_attention(losses.model):
        return False
    packing = PackedLoss(losses.model, losses.shifted, losses.head)
    text = batch["input_ids"][0, :_TRIAL_TOKENS]  # on made-up tokens, a model can magnify rounding errors
    tokens = torch.stack([text.flip(0), text // 2, text])

    def last_row(way: ModelLoss, rows: list[int]) -> torch.Tensor:
        return way.logits(way.run({"input_ids": tokens[rows], "attention_mask": torch.ones_like(tokens[rows])}))[-1]

    with torch.no_grad(), replaced_forwards({losses.head: identity_forward}):
        alone = last_row(losses, [2])
        try:
            one, other = (last_row(packing, [first, 2]) for first in (0, 1))
        except Exception as error:  # whatever a model may do with inputs that it does not expect
            if device_failed(error) or peer_failed(error):
                raise
            return False
    return torch.equal(one, other) and differ_by_rounding(one, alone, alone.dtype)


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


@cache
def extend_attention(attention: Callable[..., Any]) -> None:
    """Let transformers call `attention(plain, ...)` in place of its `sdpa`. It passes other calls on to `plain`."""
    from transformers import AttentionInterface

    interface: Any = AttentionInterface
    interface.register("sdpa", partial(attention, interface()["sdpa"]))


def unmasked_inputs(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, ...]:
    """Return the module, queries, keys and values of a call of attention, and take its mask out of `kwargs`."""
    (mask,) = args[4:] or [kwargs.pop("attention_mask")]
    if mask is not None and mask.numel() > 1:
        raise ValueError("the model makes an attention mask of its own")
    return args[:4]


def _attention(plain: Callable[..., Any], *args: Any, packed_lengths: list[int] | None = None, **kwargs: Any) -> Any:
    """Attend causally within each packed row. Queries, keys and values are (1, heads, tokens, features)."""
    if packed_lengths is None:
        return plain(*args, **kwargs)
    module, query, key, value = unmasked_inputs(args, kwargs)
    dtype = torch.float32 if query.device.type == "cpu" else query.dtype  # the CPU's 16-bit kernel is far slower
    if _needs_equal_heads(query, key, value):
        groups = query.shape[1] // key.shape[1]
        key = key.repeat_interleave(groups, 1)
        value = value.repeat_interleave(groups, 1)
        module = copy(module)
        module.num_key_value_groups = 1  # or transformers may repeat them again
    rows = zip(*(tensor.to(dtype).split(packed_lengths, 2) for tensor in (query, key, value)), strict=True)
    return torch.cat([plain(module, *row, None, **kwargs)[0] for row in rows], 1).to(query.dtype), None


def _needs_equal_heads(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> bool:
    """Return whether grouped-query attention would get the math kernel, which keeps all attention weights.

    A GPU without flash attention, such as a T4 or any in float32, has a memory-efficient kernel for equal heads only.
    """
    if query.device.type == "cpu" or query.shape[1] == key.shape[1]:
        return False
    cuda: Any = torch.backends.cuda
    # No mask, no dropout, causal, grouped.
    return not cuda.can_use_flash_attention(cuda.SDPAParams(query, key, value, None, 0.0, True, True))
