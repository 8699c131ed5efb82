"""Quantized checkpoints under `model_rules: 4`."""

from __future__ import annotations

from zoray._core.schema.replica_keys import ModelKeys


def corrects_nothing(config: ModelKeys) -> bool:
    """Leave a checkpoint to transformers and its format's package: the ledger has the digest of what those load."""
    return False
