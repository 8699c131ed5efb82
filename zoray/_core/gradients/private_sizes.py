"""The sizes of a private run's steps. They follow from the run file alone, so the noise is chosen for all of them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import pairwise

from zoray._core.ledger.commits import Pace
from zoray._core.pace import Pacing, progress_at
from zoray._core.privacy.accounting import Terms
from zoray._core.schema import RunConfig


def step_sizes(config: RunConfig) -> Iterator[int]:
    """Yield the `batch_size` or `directions` of each step. No step measures its signal, so no data change them."""
    pacing = Pacing.of(config)
    pace: Pace | None = None
    step = 0
    while progress_at(step, pace) < pacing.max_steps:
        stride = pacing.stride(step, pace)
        yield stride.extent.size if stride else pacing.first.size
        pace = stride.end(math.nan, 1) if stride else None
        step += 1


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
