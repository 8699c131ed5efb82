"""The key `layers` under `model_rules: 4`."""

from __future__ import annotations

from collections.abc import Sequence

from zoray._core.schema.replica_keys import ModelKeys


def accept_any(config: ModelKeys, layer_types: Sequence[str]) -> None:
    """Let a hybrid model lose all of its attention layers: a run that does not generate has trained so."""
