"""Quantized checkpoints under `model_rules: 5`. A run keeps misread weights, since its ledger has their digest."""

from __future__ import annotations

import logging

from zoray._core.schema.replica_keys import ModelKeys

_log = logging.getLogger(__name__)


def keep_misreading(config: ModelKeys, fault: str) -> bool:
    """Warn of a misreading, which is neither corrected nor refused."""
    _log.warning("%s is misread: %s. This run's model_rules keep that reading; begin a new run", config.model, fault)
    return False


def reward_model_rules(rules: int) -> int:
    """Return the first rules that had reward models. Earlier ones let a quantized checkpoint fetch kernels."""
    return 4
