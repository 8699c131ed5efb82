"""The defaults of a run on many examples, of which the usual ones would use only a part."""

from __future__ import annotations

import math

from zoray.run_file.row_length import leaves_data
from zoray.schema import RunConfig
from zoray.schema.section import listed

_MOST_PROBE_ROWS = 32_768
"""Rows up to which a linear probe reads all. Their features take 512 MiB in a model of 4,096 dimensions."""

_EVALUATIONS = 11
_EVAL_SHARE = 0.05
"""The most evaluations of a run, and the share of its work that they may take with more rows than usual."""


def larger_sizes(config: RunConfig) -> dict[str, int]:
    """Return the keys whose defaults are too small for a run, with better values.

    Raises:
        DataError: The data cannot be read.
    """
    return _probe_rows(config) if config.trainable_rule.is_linear_probe else _eval_rows(config)


def _probe_rows(config: RunConfig) -> dict[str, int]:
    from zoray.data.source import find_files
    from zoray.run_file.data_size import count_examples

    if leaves_data(listed(config.task.train)):
        return {}
    rows, _ = count_examples(config, find_files(config.task.train), _MOST_PROBE_ROWS)
    size = math.ceil(min(rows, _MOST_PROBE_ROWS) / len(config.plan.passes))
    return {"per_direction_batch_size": size} if size > config.per_direction_batch_size else {}


def _eval_rows(config: RunConfig) -> dict[str, int]:
    """Return how many held-out rows are cheap. Generating an answer costs far more than a forward."""
    task = config.task
    if task.held_out is None or task.generates or task.metrics or config.eval_steps or not config.max_eval_samples:
        return {}
    plan = config.plan
    of_step = 3 * plan.examples if config.recipe_rules.backpropagates else 2 * plan.examples
    rows = int(_EVAL_SHARE * config.max_steps * of_step / _EVALUATIONS)
    return {"max_eval_samples": rows} if rows > config.max_eval_samples else {}
