"""The steps that follow from the size of the training data."""

from __future__ import annotations

import math

from zoray._core.schema.run import RunConfig

MAX_DEFAULT_STEPS = 1000
"""The default of `max_steps` is one epoch, but no more than this."""

_TOLERANCE = 0.02
"""A run may be longer or shorter than was asked by this share, without a warning."""


def steps_for(config: RunConfig, examples: int) -> int:
    """Return the `max_steps` of a run file that leaves it out."""
    per_epoch = math.ceil(examples / config.plan.distinct_examples)
    if config.num_train_epochs is None:
        return min(per_epoch, MAX_DEFAULT_STEPS)
    return math.ceil(config.num_train_epochs * per_epoch)


def size_warnings(config: RunConfig, examples: int) -> list[str]:
    """Return a warning if `max_steps` was computed from another number of examples than the true one."""
    if config.expected_examples is None or steps_for(config, config.expected_examples) != config.max_steps:
        return []
    steps = steps_for(config, examples)
    if abs(steps - config.max_steps) <= _TOLERANCE * steps:
        return []
    epochs = config.max_steps * config.plan.distinct_examples / examples
    return [
        f"max_steps was computed from an estimate of {config.expected_examples:,} examples, and the data have "
        f"{examples:,}. So {config.max_steps} steps are {epochs:.2f} epochs. For the length that was meant, start the "
        f"run with max_steps={steps}."
    ]
