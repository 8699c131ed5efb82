"""`memory.kind: streamed`: weights wait in the host's memory or on its disk, and visit the device block by block."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING

from zoray.step.loading.kinds.base import MakeMemory, MemoryKind
from zoray.step.loading.shapes import Shapes, by_block
from zoray.step.loading.step_cost import LINKS

if TYPE_CHECKING:
    from torch import nn


class StreamedKind(MemoryKind):
    """One process, whose weights come from its own host."""

    alternatives = ("pipeline", "zero3", "resident")
    benefit = "With {}, no weights would cross the network, but each machine must have room for them"

    def placings(self, stored_as: str | None) -> Iterator[AbstractContextManager[None]]:
        from zoray.shards.arrival import loading_to_host
        from zoray.shards.disk import loading_to_disk

        yield loading_to_host()
        if self.config.memory.nvme_path:
            yield loading_to_disk(self.config.memory.nvme_path)

    def place_rest(self, model: nn.Module) -> None:
        from torch import nn

        nn.Module.to(model, "cpu")

    def make_store(self, model: nn.Module) -> MakeMemory:
        from zoray.shards.streamed import Streamed

        return partial(Streamed, device=self.config.device)

    @property
    def is_offloaded(self) -> bool:
        return True

    def brought_bytes(self, sizes: Mapping[str, int]) -> dict[str, int]:
        blocks = by_block(sizes)
        outer = {"embeddings and head": sum(sizes.values()) - sum(blocks)} if self.config.gpus_per_replica else {}
        return {"two layers": 2 * max(blocks, default=0), **outer}

    def moved_bytes(self, shapes: Shapes, can_gather_all: bool = True) -> int:
        return self.swept_bytes(shapes, brings_each_token=True)

    def speed(self, link: str) -> float:
        return LINKS["PCIe"]
