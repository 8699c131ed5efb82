"""The default size of a pass on GPUs: large if it samples, and small if its rows are long.

A token takes a GPU about as long for 64 rows as for 8, and a replica samples one pass after another. So each replica
gets its share of a step as one pass. A pass that does not sample fills a GPU with a few thousand tokens, and a larger
one only leaves other GPUs without work. The size decides a run's last bits, so config.yaml and the ledger keep it.
"""

from __future__ import annotations

import math

from zoray._core.methods import METHODS
from zoray._core.schema.keys import TopLevelKeys
from zoray._core.schema.privacy import hiding_key

PASS_SIZE_KEYS = {"backprop": "per_pass_batch_size", "spsa": "directions_per_pass"}
"""The key with the size of a pass, for each estimator."""

PASS_TOKENS = 4096
"""Limit of the tokens of a default pass that does not sample."""

_MOST_ROWS = 256
"""Limit of the completions of a default pass. vLLM runs as many at once by default, and each episode has a process."""

_MOST_VLLM_DIRECTIONS = 16
"""Limit of the directions of a default pass. At its start, vLLM takes GPU memory for two adapters for each."""


def follows_lengths(config: TopLevelKeys) -> bool:
    """Return whether the run's default pass is limited to `PASS_TOKENS`."""
    if not (config.gpus_per_replica and config.estimator in PASS_SIZE_KEYS) or config.task.generates:
        return False
    if config.estimator == "spsa" and METHODS[config.method].estimator == "grouped":
        return False  # more passes would read more examples
    return hiding_key(vars(config)) is None


def pass_for_length(config: TopLevelKeys, tokens: float) -> int:
    """Return the run's size of a pass, halved until examples of this many tokens stay within `PASS_TOKENS`."""
    size: int = getattr(config, PASS_SIZE_KEYS[config.estimator])
    examples = 2 * config.per_direction_batch_size if config.estimator == "spsa" else 1
    while size > 1 and size * examples * tokens > PASS_TOKENS:
        size //= 2
    return size


def sampling_pass(config: TopLevelKeys) -> dict[str, int]:
    """Return the key and the size of a pass, if that is larger than the one which the run has from other defaults."""
    if not (config.gpus_per_replica and config.task.generates and config.estimator in PASS_SIZE_KEYS):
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
