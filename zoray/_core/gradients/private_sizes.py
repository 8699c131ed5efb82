"""The sizes of a private run's steps. They follow from the run file alone, so the noise is chosen for all of them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from zoray._core.pace import Pacing
from zoray._core.privacy.accounting import Terms
from zoray._core.schema import RunConfig


def step_sizes(config: RunConfig) -> Iterator[int]:
    """Yield the `batch_size` or `directions` of each step. No step measures its signal, so no data change them."""
    return Pacing.of(config).sizes_without_signal()


def terms_of(config: RunConfig) -> Terms:
    """Return the terms that a private run needs, without the count and the noise."""
    privacy = config.privacy
    assert privacy is not None
    plan = config.plan
    sizes = list(step_sizes(config))
    samples = {size: plan.resized(size).distinct_examples for size in set(sizes)}
    by_step = [samples[size] for size in sizes]
    later = tuple((step, size) for step, (before, size) in enumerate(pairwise(by_step), 1) if size != before)
    return Terms(privacy.epsilon, privacy.delta, by_step[0], len(by_step), unit=privacy.unit, later_sizes=later)
