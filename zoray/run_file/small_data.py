"""The defaults of a run on few examples. With the usual ones, it ends before it has learned much.

benchmarks/learning/chats.py measures AdamW's batch, and benchmarks/spsa/few_examples.py the rules of `calibrated`.
benchmarks/learning/short_runs.py measures the least steps.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from zoray.schema import RunConfig
from zoray.schema.tasks import count_label_words
from zoray.schema.tasks.supervised import CausalLMTask, ClassificationTask

_FEW_EXAMPLES = 256
"""Number of examples from which a run has the usual batch. The epochs do not count, since a resume may add some."""

SMALL_BATCH = 8

_LEAST_STEPS = 32
_MOST_EPOCHS = 8
"""A short run is lengthened to those steps, unless it would read its examples more often than this."""

_LEAST_CALIBRATED_STEPS = 100
_FEW_EXAMPLES_PER_WORD = 32


def batch_for_few_examples(config: RunConfig, written: Mapping[str, Any], examples: int) -> dict[str, int]:
    """Return the key `batch_size` if a run whose length follows from its examples needs a smaller one."""
    is_adamw = config.recipe_rules.backpropagates and config.optimizer == "adamw" and config.aggregation == "mean"
    is_measured = is_adamw and isinstance(config.task, CausalLMTask) and config.loss == "likelihood"
    is_open = written.get("batch_size") is None and not config.grow and config.per_pass_batch_size <= SMALL_BATCH
    return {"batch_size": SMALL_BATCH} if is_measured and is_open and examples < _FEW_EXAMPLES else {}


def least_steps(config: RunConfig, of_epoch: int) -> int:
    """Return the fewest steps of a run that gives neither `max_steps` nor `num_train_epochs`."""
    if _calibrated_words(config):
        return _LEAST_CALIBRATED_STEPS
    if isinstance(config.task, ClassificationTask):
        return 1  # its head starts from a fit, and more steps on few rows only raise the eval loss
    is_adamw = config.recipe_rules.backpropagates and config.optimizer == "adamw"
    is_calibrated = config.trainable_name == "calibrated" and config.method == "grouped"
    is_measured = (is_adamw or is_calibrated) and config.loss == "likelihood" and not config.reward_names
    return min(_LEAST_STEPS, _MOST_EPOCHS * of_epoch) if is_measured else 1


def rate_factor_for_repeats(config: RunConfig, examples: float, read: int) -> float:
    """Return the factor of `calibrated`'s rate in a classification that reads its examples several times.

    SPSA's steps do not shrink as the loss falls, so most such runs need a lower rate. But a model knows little of many
    classes at first, and with few examples of each it learns them only if its features move far.
    """
    words = _calibrated_words(config)
    is_few_shot = words > 2 and examples <= _FEW_EXAMPLES_PER_WORD * words
    return 2.0 if is_few_shot else math.sqrt(examples / read)


def _calibrated_words(config: RunConfig) -> int:
    """Return the number of label words that `calibrated` learns by SPSA: 0 for any other run."""
    is_recipe = config.trainable_name == "calibrated" and config.method == "grouped"
    return count_label_words(config.task) if is_recipe else 0
