"""The sizes of a private run's steps. They follow from the run file alone, so the noise is chosen for all of them."""

from __future__ import annotations

from itertools import pairwise

from zoray._core.pacing.pace import Pacing
from zoray._core.privacy.accounting import Terms
from zoray._core.schema import RunConfig


def terms_of(config: RunConfig) -> Terms:
    """Return the terms that a private run needs, without the count and the noise."""
    privacy = config.privacy
    assert privacy is not None
    plan = config.plan
    sizes = list(Pacing.of(config).sizes_without_signal())  # no step measures it, so no data change them
    samples = {size: plan.resized(size).distinct_examples for size in set(sizes)}
    by_step = [samples[size] for size in sizes]
    later = tuple((step, size) for step, (before, size) in enumerate(pairwise(by_step), 1) if size != before)
    return Terms(privacy.epsilon, privacy.delta, by_step[0], len(by_step), unit=privacy.unit, later_sizes=later)
