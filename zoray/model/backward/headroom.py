"""Whether the activations of a backward pass fit into memory without checkpointing."""

from __future__ import annotations

import sys
from typing import Any

from torch import nn

from zoray.model.forward.batch import Batch, batch_device
from zoray.model.forward.packed_weights import formats_of
from zoray.model.forward.query_blocks import IN_BLOCKS, WHOLE_ROW
from zoray.shards.blocks import listed_modules
from zoray.spsa.directions import shape_of
from zoray.system.devices import free_bytes

_KEPT_PER_FEATURE = 2
"""Upper estimate of the values that autograd saves per token, for each input and output feature of a block's layers."""


class Headroom:
    """Decides whether a pass can skip checkpointing, by comparing an upper estimate of its activations to free memory.

    Args:
        is_lean: Whether all blocks have a `lean_forward`, which saves half as many activations.
    """

    def __init__(self, model: nn.Module, is_lean: bool = False) -> None:
        blocks = list(listed_modules(model))
        features = sum(_features(module) for block in blocks for module in block.modules())
        number_bytes = max(p.element_size() for p in model.parameters() if p.is_floating_point())
        head = getattr(model, "get_output_embeddings", lambda: None)()
        kept = 1 if is_lean else _KEPT_PER_FEATURE
        self._token_bytes = kept * features * number_bytes
        self._blocks = max(1, len(blocks))
        self._input_bytes = number_bytes * getattr(_text_settings(model), "hidden_size", features // self._blocks)
        self._logit_bytes = 8 * getattr(head, "out_features", 0)
        settings = getattr(model, "config", None)
        attention = getattr(settings, "_attn_implementation", "eager")
        has_attention_weights = attention in ("eager", IN_BLOCKS)
        self._longest_whole = WHOLE_ROW if attention == IN_BLOCKS else sys.maxsize
        heads = getattr(settings, "num_attention_heads", 32) if has_attention_weights else 1
        self._pair_bytes = 8 * len(blocks) * heads
        self._too_large = float("inf")

    def times_free(self, batch: Batch, saved: float = 0.0) -> float:
        """Return how many times the batch's activations fit into the free memory.

        Args:
            saved: Share of its tokens that the blocks do not compute, because rows share them.
        """
        needed = self._bytes(batch, saved)
        return free_bytes(batch_device(batch)) / max(1, needed) if needed < self._too_large else 0.0

    def did_not_fit(self, batch: Batch, saved: float = 0.0) -> None:
        """Remember that the estimate was too low for a batch of this size."""
        self._too_large = self._bytes(batch, saved)

    def below_head(self, batch: Batch, checkpointing: bool, has_all_logits: bool) -> int:
        """Return the bytes of a pass in all blocks. With checkpointing, these are their inputs and two whole ones."""
        tokens, in_blocks = self._sizes(batch)
        if checkpointing:
            in_blocks = self._blocks * self._input_bytes + 2 * in_blocks // self._blocks
        return tokens * (in_blocks + has_all_logits * self._logit_bytes)

    def _bytes(self, batch: Batch, saved: float) -> float:
        tokens, in_blocks = self._sizes(batch)
        return tokens * ((1 - saved) * in_blocks + self._logit_bytes)

    def _sizes(self, batch: Batch) -> tuple[int, int]:
        """Return a batch's tokens, and the bytes that all blocks keep for each."""
        rows, width = max((tensor.shape[:2] for tensor in batch.values() if tensor.dim() > 1), default=(1, 1))
        return rows * width, self._token_bytes + min(width, self._longest_whole) * self._pair_bytes


def _text_settings(model: nn.Module) -> object:
    settings: Any = getattr(model, "config", None)
    return settings.get_text_config() if hasattr(settings, "get_text_config") else settings


def _features(module: Any) -> int:
    """Return the sum of the input and output features of a module's own matrices.

    Every expert counts. Thin matrices, such as those of adapters, do not.
    """
    shapes = [shape_of(parameter) for parameter in module.parameters(recurse=False)]
    if shapes and hasattr(module, "in_features"):  # a quantized weight has another shape
        shapes = [(module.out_features, module.in_features)]
    else:
        shapes += [packing.shape for packing in formats_of(module).values()]
    matrices = [shape for shape in shapes if len(shape) > 1 and 64 * min(shape[-2:]) >= max(shape[-2:])]
    return sum(sum(shape[-2:]) * (shape[0] if len(shape) > 2 else 1) for shape in matrices)
