"""`memory.kind: zero3`: each shard holds a slice of every weight, and all gather a block before it computes."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from zoray.step.loading.kinds.base import MakeMemory, MemoryKind
from zoray.step.loading.shapes import Shapes, by_block

if TYPE_CHECKING:
    from torch import nn


class Zero3Kind(MemoryKind):
    """Shards that each run passes of their own, on DeepSpeed's ZeRO-3."""

    packages = ("deepspeed",)
    alternatives = ("pipeline", "streamed", "resident")
    benefit = "With {} on a fast link, such as NVLink, shards would wait less"

    def check_model(self, model: Any) -> None:
        from zoray.shards.partitioning import require_dimensions

        require_dimensions(model)

    @property
    def uses_nccl(self) -> bool:
        return self.config.device == "cuda"

    def placings(self, stored_as: str | None) -> Iterator[AbstractContextManager[None]]:
        import torch

        from zoray.model.weights.bnb_layers import is_quantized_part
        from zoray.model.weights.hub_kernels import DEQUANTIZED
        from zoray.model.weights.prequantized import is_finished_matrix
        from zoray.model.weights.schemes import BITSANDBYTES, COMPRESSED_TENSORS, INTEGERS
        from zoray.shards.partitioning import partitioned_loading, partitioning_on_arrival

        dtype = getattr(torch, self.config.dtype)
        if stored_as == BITSANDBYTES:
            yield partitioning_on_arrival(is_quantized_part, dtype, self.is_offloaded)
        elif stored_as in (*DEQUANTIZED, COMPRESSED_TENSORS, INTEGERS):
            yield partitioning_on_arrival(is_finished_matrix, dtype, self.is_offloaded)
        else:
            if stored_as:
                text = "each shard loads a checkpoint in %s whole; name the original, and set quantization"
                logging.getLogger(__name__).warning(text, stored_as)
            yield partitioned_loading(dtype, self.is_offloaded)

    def place_rest(self, model: nn.Module) -> None:
        """Do nothing: the store partitions them."""

    def make_store(self, model: nn.Module) -> MakeMemory:
        from zoray.shards.zero3 import Zero3

        return partial(Zero3, offload=self.is_offloaded)

    def brought_bytes(self, sizes: Mapping[str, int]) -> dict[str, int]:
        blocks = by_block(sizes)
        outer = sum(sizes.values()) - sum(blocks)
        return {"two gathered blocks": 2 * max(blocks, default=0), "gathered embeddings and head": outer}

    def moved_bytes(self, shapes: Shapes, can_gather_all: bool = True) -> int:
        return (self.config.memory.shards - 1) * self.swept_bytes(shapes, brings_each_token=not can_gather_all)
