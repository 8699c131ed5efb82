"""Default sizes of a pass that follow from a run's keys alone: large for sampling, and small for `calibrated` shards.

`zoray.run_file.default_pass` has those that follow from the model, the rows and the device. The size decides a
run's last bits, so config.yaml and the ledger keep it.
"""

from __future__ import annotations

import math

from zoray.schema.keys import TopLevelKeys
from zoray.schema.trainables import TrainableCalibrated
from zoray.spsa.methods import METHODS

PASS_SIZE_KEYS = {"backprop": "per_pass_batch_size", "spsa": "directions_per_pass"}
"""The key with the size of a pass, for each estimator."""

PASS_TOKENS = 4096
"""Limit of the tokens of a default pass on GPUs that does not sample."""

_MOST_ROWS = 256
"""Limit of the completions of a default pass. vLLM runs as many at once by default, and each episode has a process."""

_MOST_VLLM_DIRECTIONS = 16
"""Limit of the directions of a default pass. At its start, vLLM takes GPU memory for two adapters for each."""


def pass_for_keys(config: TopLevelKeys) -> dict[str, int]:
    """Return the key and the size of a pass, if that differs from the one which the run has from other defaults."""
    return _sampling_pass(config) if config.task.generates else _sharded_pass(config)


def _sharded_pass(config: TopLevelKeys) -> dict[str, int]:
    """Divide the groups of `calibrated` until each shard of a replica has a pass."""
    size = config.directions_per_group
    if not (config.memory.lanes > 1 and size and isinstance(config.trainable, TrainableCalibrated)):
        return {}
    while size > 2 and config.directions / size < config.memory.lanes:  # a direction alone would need two forwards
        size //= 2
    return {"directions_per_pass": size} if size < config.directions_per_pass else {}


def _sampling_pass(config: TopLevelKeys) -> dict[str, int]:
    """Give each replica its share of a step as one pass: a token takes a GPU about as long for 64 rows as for 8."""
    if not (config.gpus_per_replica and config.estimator in PASS_SIZE_KEYS):
        return {}
    # Shards cannot retry a pass that does not fit, and a robust mean needs many passes. Private steps have `parts`.
    if config.memory.is_sharded or config.aggregation != "mean" or config.privacy:
        return {}
    is_spsa = config.estimator == "spsa"
    if is_spsa and METHODS[config.method].estimator == "grouped":  # fewer passes would read fewer examples
        return {}
    size = config.directions if is_spsa else config.batch_size
    if is_spsa and config.memory.max_tokens:  # beyond it, each direction and sign samples alone
        return {}
    rows = config.task.rows_per_example * (2 * config.per_direction_batch_size if is_spsa else 1)
    sharing = max(config.replicas, 2 if config.grow == "noise" else 1)  # noise is measured between passes
    largest = max(1, _MOST_ROWS // rows)
    if is_spsa and config.task.engine_name == "vllm":
        largest = min(largest, _MOST_VLLM_DIRECTIONS)
    rounds = math.ceil(size / (sharing * largest))
    share = math.ceil(size / (sharing * rounds))
    key = PASS_SIZE_KEYS[config.estimator]
    return {key: share} if share > getattr(config, key) else {}
