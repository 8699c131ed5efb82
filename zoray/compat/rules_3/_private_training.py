"""What private runs of `data_rules` 1 to 3 train, and their defaults."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zoray._core.schema.replica_keys import TrainableKeys


def no_defaults(given: dict[str, Any], rules: Any, allows_probe: bool = False) -> dict[str, Any]:
    """Return the keys as they are: a private run trains LoRA on batches of 128."""
    return given


def train_whole_head(model: Any, output: tuple[str, ...], config: TrainableKeys) -> None:
    """Freeze nothing of a classifier's head."""
