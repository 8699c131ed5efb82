"""Attention in blocks of queries, for families that no fused kernel serves: they have sinks, or cap their scores.

Their eager attention makes a matrix of all pairs of tokens for each head. Here the same function gets a few queries at
a time, with the keys that they see and their part of the mask. A backward pass computes each block again.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Sequence
from functools import cache, cached_property, partial
from typing import Any

import torch
from torch import nn

IN_BLOCKS = "zoray_query_blocks"
"""Name of this implementation of attention, in transformers."""

WHOLE_ROW = 512
"""Most queries that attend at once, with the bits of eager attention."""

QUERY_BLOCK = 64
"""Queries in a block of a longer row."""

_FAMILIES = ("gpt_oss", "gemma2", "vaultgemma", "granite_swa", "granitemoe_swa", "mimo_v2_flash")
"""Model types whose code hands the mask to `eager_attention_forward`, and does nothing else with it."""


def attends_in_blocks(settings: Any) -> bool:
    """Return whether a model with this `config` attends in blocks."""
    return settings.model_type in _FAMILIES and settings._attn_implementation in ("eager", IN_BLOCKS)


def attend_in_blocks(model: Any) -> None:
    """Let a model attend in blocks if it is of such a family. `save_pretrained` does not record it."""
    if attends_in_blocks(model.config):
        _register()
        model.config._attn_implementation = IN_BLOCKS


@cache
def _register() -> None:
    import transformers

    library: Any = transformers
    library.AttentionInterface.register(IN_BLOCKS, _attention)
    library.AttentionMaskInterface.register(IN_BLOCKS, partial(_mask, library.AttentionMaskInterface()["eager"]))


class _LongMask:
    """The mask of eager attention, which is made a block of queries at a time, from the arguments of transformers."""

    def __init__(self, make: Callable[..., torch.Tensor], arguments: dict[str, Any]) -> None:
        self._make = make
        self._arguments = arguments | {"allow_is_bidirectional_skip": False}

    def part(self, queries: slice, keys: slice) -> torch.Tensor:
        """Return what is added to these scores, (rows, 1, queries, keys)."""
        arguments = dict(self._arguments)
        for name, span in (("q", queries), ("kv", keys)):
            arguments[f"{name}_length"] = span.stop - span.start
            arguments[f"{name}_offset"] = arguments.get(f"{name}_offset", 0) + span.start
        return self._make(**arguments)

    @cached_property
    def blocks(self) -> list[tuple[slice, slice]]:
        """Return the queries of each block, and the range of the keys that any of them sees."""
        length = self._arguments["q_length"]
        all_keys = slice(0, self._arguments["kv_length"])
        blocks = []
        for first in range(0, length, QUERY_BLOCK):
            queries = slice(first, min(first + QUERY_BLOCK, length))
            seen = (self.part(queries, all_keys).amax((0, 1, 2)) == 0).nonzero()
            blocks.append((queries, slice(int(seen[0]), int(seen[-1]) + 1) if len(seen) else slice(0, 1)))
        return blocks


def _mask(make: Callable[..., torch.Tensor], /, **arguments: Any) -> torch.Tensor | _LongMask:
    # Early versions of transformers 5 describe the queries in another way, and get the whole mask.
    return _LongMask(make, arguments) if arguments.get("q_length", 0) > WHOLE_ROW else make(**arguments)


def _attention(
    module: nn.Module, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: Any, **kwargs: Any
) -> Any:
    """Attend as `eager_attention_forward` does. Its inputs have the shape (rows, heads, tokens, features)."""
    eager = sys.modules[type(module).__module__].eager_attention_forward
    if not isinstance(mask, _LongMask):
        return eager(module, query, key, value, mask, **kwargs)
    return _in_blocks(partial(eager, **kwargs), module, query, key, value, mask), None


def _in_blocks(
    eager: Callable[..., Any],
    module: nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    mask: _LongMask,
) -> torch.Tensor:
    # Sinks are arguments of a block: by the time of its backward pass, a weight store has emptied the module's.
    own = {name: getattr(module, name) for name, parameter in module._parameters.items() if parameter is not None}
    names = list(own)

    def block(queries: slice, keys: slice, tensors: Sequence[torch.Tensor]) -> Any:
        twin = copy.copy(module)
        vars(twin).update(zip(names, tensors[3:], strict=True))
        return eager(twin, *tensors[:3], mask.part(queries, keys))[0]

    return _InBlocks.apply(block, mask.blocks, query, key, value, *own.values())  # type: ignore[no-any-return]


class _InBlocks(torch.autograd.Function):
    """Attention from queries, keys, values and a module's parameters, to (rows, tokens, heads, features).

    Nothing that a block allocates outlives it. With a checkpoint for each, the little that stays would split a CPU's
    heap into gaps that no later block fits.
    """

    @staticmethod
    def forward(ctx: Any, block: Callable[..., Any], spans: list[tuple[slice, slice]], *inputs: torch.Tensor) -> Any:
        ctx.block = block
        ctx.spans = spans[::-1]  # the largest first, so that its memory serves all others
        ctx.save_for_backward(*inputs)
        query, _, value = inputs[:3]
        output = value.new_empty(len(query), query.shape[2], query.shape[1], value.shape[3])
        for queries, keys in ctx.spans:
            output[:, queries] = block(queries, keys, _parts(inputs, queries, keys))
        return output

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        inputs = [tensor.detach() for tensor in ctx.saved_tensors]
        wanted = [index for index, is_wanted in enumerate(ctx.needs_input_grad[2:]) if is_wanted]
        sums = [torch.zeros_like(tensor, dtype=torch.float32) for tensor in inputs]
        for queries, keys in ctx.spans:
            parts = [part.detach() for part in _parts(inputs, queries, keys)]
            leaves = [parts[index].requires_grad_() for index in wanted]
            with torch.enable_grad():
                output = ctx.block(queries, keys, parts)
            gradients = torch.autograd.grad(output, leaves, delta[:, queries], materialize_grads=True)
            for index, gradient in zip(wanted, gradients, strict=True):
                _parts(sums, queries, keys)[index].add_(gradient)
        results = {index: sums[index].to(inputs[index].dtype) for index in wanted}
        return None, None, *map(results.get, range(len(inputs)))


def _parts(inputs: Sequence[torch.Tensor], queries: slice, keys: slice) -> list[torch.Tensor]:
    """Return the views of the inputs that a block reads."""
    query, key, value, *parameters = inputs
    return [query[:, :, queries], key[:, :, keys], value[:, :, keys], *parameters]
