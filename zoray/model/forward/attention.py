"""Attention for a model that reads many rows as one, in forms that the fused kernels of CPUs and GPUs take."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch.nn import functional
from torch.utils._python_dispatch import _disable_current_modes

Attention = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, float | None], torch.Tensor]
"""From queries, keys and values (1, heads, tokens, features) and a scale to the output (1, tokens, heads, features)."""


def as_one_row(tokens: torch.Tensor, positions: torch.Tensor, attention: Attention) -> dict[str, Any]:
    """Return the inputs with which a model reads tokens (n,) as one row, and attends with a function of ours."""
    _extend_sdpa()
    return {
        "input_ids": tokens[None],
        "position_ids": positions[None],
        # transformers takes a mask of four dimensions as it is, and does not make one of all pairs of tokens.
        "attention_mask": torch.ones(1, 1, 1, 1, dtype=torch.bool, device=tokens.device),
        "own_attention": attention,
    }


def causal_mask(queries: int, keys: int, device: torch.device) -> torch.Tensor | None:
    """Return the mask of `attend` for the last tokens of a row. A GPU's kernels apply it without a tensor."""
    if queries == keys:
        return None
    if device.type == "cpu":
        return torch.full((queries, keys), -torch.inf).triu_(keys - queries + 1)
    from torch.nn.attention.bias import causal_lower_right

    with _disable_current_modes():  # torch cannot make this kind of tensor while operations are counted or timed
        return causal_lower_right(queries, keys)


def attend(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None, mask: torch.Tensor | None = None
) -> torch.Tensor:
    """Attend as an `Attention` does; without a mask, causally. Several heads of queries may share one of keys."""
    groups = query.shape[1] // key.shape[1]
    kernel = partial(functional.scaled_dot_product_attention, attn_mask=mask, is_causal=mask is None, scale=scale)
    if groups == 1:
        return kernel(query, key, value).transpose(1, 2)
    if query.device.type == "cpu":
        # With `enable_gqa`, the backward pass would have work for only as many threads as the keys have heads.
        key, value = (tensor[0, :, None].expand(-1, groups, -1, -1) for tensor in (key, value))
        return kernel(torch.unflatten(query[0], 0, (-1, groups)), key, value).flatten(0, 1)[None].transpose(1, 2)
    if has_flash_attention(query, key, value, mask):
        return kernel(query, key, value, enable_gqa=True).transpose(1, 2)
    # The memory-efficient kernel takes equal heads only, and the math kernel would keep all attention weights.
    return kernel(query, key.repeat_interleave(groups, 1), value.repeat_interleave(groups, 1)).transpose(1, 2)


def joined(outputs: list[torch.Tensor]) -> torch.Tensor:
    """Return the outputs of consecutive tokens as one. A single one is not copied: a backward pass would keep both."""
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, 1)


def has_flash_attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: torch.Tensor | None) -> bool:
    """Return whether a GPU has that kernel for these inputs. A T4 has none, nor has any in float32."""
    if mask is not None and mask.dtype == torch.bool:
        return False
    cuda: Any = torch.backends.cuda
    # The last arguments are the mask, the dropout, whether it is causal, and whether heads are grouped.
    return bool(cuda.can_use_flash_attention(cuda.SDPAParams(query, key, value, None, 0.0, mask is None, True)))


@cache
def _extend_sdpa() -> None:
    from transformers import AttentionInterface

    interface: Any = AttentionInterface
    interface.register("sdpa", partial(_own_or_plain, interface()["sdpa"]))


def _own_or_plain(plain: Callable[..., Any], *args: Any, own_attention: Attention | None = None, **kwargs: Any) -> Any:
    """Stand in for the `sdpa` of transformers, which gets all calls that do not come from `as_one_row`."""
    if own_attention is None:
        return plain(*args, **kwargs)
    _, query, key, value = args[:4]
    (mask,) = args[4:] or [kwargs["attention_mask"]]
    if mask is not None and mask.numel() > 1:
        raise ValueError("the model makes an attention mask of its own")
    if query.device.type == "cpu" and query.dtype != torch.float32:  # the CPU's 16-bit kernel is far slower
        output = own_attention(query.float(), key.float(), value.float(), kwargs.get("scaling")).to(query.dtype)
    else:
        output = own_attention(query, key, value, kwargs.get("scaling"))
    return output.contiguous(), None
