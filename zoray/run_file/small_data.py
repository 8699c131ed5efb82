"""The default batch of AdamW on few texts or chats. With the usual one, such a run ends before it has learned much.

benchmarks/learning/chats.py has the measurement.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zoray.schema import RunConfig
from zoray.schema.tasks.supervised import CausalLMTask

_FEW_EXAMPLES = 256
"""Number of examples from which a run has the usual batch. The epochs do not count, since a resume may add some."""

SMALL_BATCH = 8


def batch_for_few_examples(config: RunConfig, written: Mapping[str, Any], examples: int) -> dict[str, int]:
    """Return the key `batch_size` if a run whose length follows from its examples needs a smaller one."""
    is_adamw = config.recipe_rules.backpropagates and config.optimizer == "adamw" and config.aggregation == "mean"
    is_measured = is_adamw and isinstance(config.task, CausalLMTask) and config.loss == "likelihood"
    is_open = written.get("batch_size") is None and not config.grow and config.per_pass_batch_size <= SMALL_BATCH
    return {"batch_size": SMALL_BATCH} if is_measured and is_open and examples < _FEW_EXAMPLES else {}
