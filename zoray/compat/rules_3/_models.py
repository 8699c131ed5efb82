"""Models under `model_rules: 3`."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from zoray._core.models.hub_kernels import DEQUANTIZED, ONLY_WITH_KERNELS, format_of, no_downloads
from zoray._core.schema import trainables
from zoray._core.schema.replica_keys import ModelKeys


def default_4_bit_type(config: ModelKeys) -> str:
    """Return the default of bitsandbytes."""
    return "fp4"


def own_layers(config: Any, rules: int) -> AbstractContextManager[None]:
    """Leave a quantized checkpoint to transformers, with its format's kernels: the ledger has those tensors' digest."""
    return nullcontext() if format_of(config) in (*DEQUANTIZED, *ONLY_WITH_KERNELS) else no_downloads()


def quantizes_no_experts(config: ModelKeys) -> bool:
    """Leave the experts that transformers fuses unquantized."""
    return False


def never_in_blocks(settings: Any, rules: int) -> bool:
    """Keep eager attention whole: blocks change the last bits of a long row."""
    return False


def trainable_name(value: Any, *, classifies: bool, model_rules: Any) -> str:
    """Return the kind of trainable, where `calibrated` and `scales` are patterns like any other."""
    return "full" if value in ("calibrated", "scales") else trainables.trainable_name(value, classifies=classifies)
