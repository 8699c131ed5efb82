"""From what a run's classification head starts if it is new. `zoray.step.trainables.head_start` computes it."""

from __future__ import annotations

from typing import Any, Literal

from zoray.schema.tasks.supervised import ClassificationTask
from zoray.schema.traits import Trait

PROBE_ROWS = 2048
"""Most training rows that the probe reads: as many as `trainable: head` does."""


def head_start(config: Any) -> Literal["probe", "zero"] | None:
    """Return the start of a `RunConfig`'s head. None leaves it to the seed, as for a task of the user's own."""
    if type(config.task) is not ClassificationTask or not config.trainable_rule.takes_head_start:
        return None
    if Trait.SEEDED_HEAD in config.traits:
        return None
    return "zero" if config.hides_data else "probe"
