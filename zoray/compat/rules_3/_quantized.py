"""Quantized layers under `model_rules: 3`."""

from __future__ import annotations

from zoray._core.schema.replica_keys import ModelKeys


def multiplies_in_pieces(config: ModelKeys) -> bool:
    """Leave the products to bitsandbytes, which rounds the dequantized weights to the run's dtype."""
    return False


def keep_stored_dtype(model: object, config: ModelKeys) -> None:
    """Leave a checkpoint of bitsandbytes the dtype that transformers has given it."""


def keep_format(model: object, config: ModelKeys) -> None:
    """Leave the layers of compressed-tensors their scales and their forward: the ledger has those tensors' digest."""
