"""`memory.kind: resident`: all weights stay on one device."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zoray.step.loading.kinds.base import MakeMemory, MemoryKind

if TYPE_CHECKING:
    from torch import nn


class ResidentKind(MemoryKind):
    """One process, and no transfers."""

    benefit = "With {}, no weights would travel, but they must fit on one device"

    def make_store(self, model: nn.Module) -> MakeMemory:
        from zoray.shards.base import Resident

        if self.config.device != "cpu":
            model.to(self.config.device)
        return Resident
