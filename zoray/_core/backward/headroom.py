"""Whether the activations of a pass fit into memory, so that it can go without checkpointing."""

from __future__ import annotations

from typing import Any

from torch import nn

from zoray._core.directions import shape_of
from zoray._core.forward.batch import Batch, batch_device
from zoray._core.memory.blocks import listed_modules
from zoray._core.system.devices import free_bytes

_KEPT_PER_FEATURE = 2
"""Upper estimate of the numbers that autograd keeps for each input and output feature of a block's matrices."""


class Headroom:
    """Compares a generous estimate of a pass's activations with the memory that is free at that moment.

    Args:
        is_lean: Whether all blocks keep only half of that, as those of `backward.lean` do.
    """

    def __init__(self, model: nn.Module, is_lean: bool = False) -> None:
        blocks = list(listed_modules(model))
        features = sum(_features(module) for block in blocks for module in block.modules())
        number_bytes = max(parameter.element_size() for parameter in model.parameters())
        head = getattr(model, "get_output_embeddings", lambda: None)()
        kept = 1 if is_lean else _KEPT_PER_FEATURE
        self._token_bytes = kept * features * number_bytes + 8 * getattr(head, "out_features", 0)
        settings = getattr(model, "config", None)
        has_attention_weights = getattr(settings, "_attn_implementation", "eager") == "eager"
        heads = getattr(settings, "num_attention_heads", 32) if has_attention_weights else 1
        self._pair_bytes = 8 * len(blocks) * heads
        self._too_large = float("inf")

    def fits(self, batch: Batch, share: float) -> bool:
        """Return whether the batch's activations take at most this share of the free memory."""
        needed = self._bytes(batch)
        return needed < self._too_large and needed <= share * free_bytes(batch_device(batch))

    def did_not_fit(self, batch: Batch) -> None:
        """Remember that the estimate was too low for a batch of this size."""
        self._too_large = self._bytes(batch)

    def _bytes(self, batch: Batch) -> int:
        rows, width = max((tensor.shape[:2] for tensor in batch.values() if tensor.dim() > 1), default=(1, 1))
        return rows * width * (self._token_bytes + width * self._pair_bytes)


def _features(module: Any) -> int:
    """Return the inputs plus the outputs of a module's own matrices. All experts count, and adapters do not."""
    shapes = [shape_of(parameter) for parameter in module.parameters(recurse=False)]
    if shapes and hasattr(module, "in_features"):  # a quantized weight has another shape
        shapes = [(module.out_features, module.in_features)]
    matrices = [shape for shape in shapes if len(shape) > 1 and 64 * min(shape[-2:]) >= max(shape[-2:])]
    return sum(sum(shape[-2:]) * (shape[0] if len(shape) > 2 else 1) for shape in matrices)
