"""Single trials of the self-check, as functions that run their own forwards."""

from __future__ import annotations

from typing import cast

from torch import nn

from zoray._core.forward.batch import Batch
from zoray._core.forward.prober import Prober
from zoray._core.forward.self_check.frozen_blocks import ask_frozen_blocks
from zoray._core.forward.self_check.questions import answer
from zoray._core.forward.self_check.rows import ask_by_row


def why_not_by_row(prober: Prober, batch: Batch, compare: bool = True) -> str | None:
    """Return what rules out a shared forward, or None."""
    return cast(str | None, answer(prober.memory, ask_by_row(prober, batch, compare))[0])


def shareable_blocks(prober: Prober, batch: Batch) -> list[nn.Module]:
    """Return the blocks that can run once for both signs."""
    return cast(list[nn.Module], answer(prober.memory, ask_frozen_blocks(prober, batch))[0])
