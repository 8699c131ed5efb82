"""`trainable: full`, `bias_and_norm`, or a pattern: the model's own weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from zoray._core.trainables.base import WithTokenRows

if TYPE_CHECKING:
    from torch import nn


class Weights(WithTokenRows):
    """All weights, or those that are selected by their kind or their name."""

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Freeze the parameters that `trainable` does not select."""
        from zoray._core.trainables.selection import select

        select(model, str(self._keys.trainable), new, self._keys.model_rules)
        return model
