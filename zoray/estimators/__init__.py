"""How slopes are measured. An estimator divides a step into passes, runs them, and turns their results into a commit.

| estimator | slopes of a pass | chosen by |
|---|---|---|
| `TwoSided` | (L(theta + eps z) - L(theta - eps z)) / 2 eps, each z on its own batch | `estimator: spsa` |
| `OneSided` | (L(theta + eps z) - L(theta)) / eps, all z on one batch | `method: fzoo` |
| `Backprop` | z'grad L for thousands of z, from one backward pass | `estimator: backprop` |
| `Hybrid` | `Backprop` in the top blocks, `TwoSided` below them | `lower_blocks: spsa` |

The coordinator uses these modules too, so they import torch only inside of what replicas call.
"""

from __future__ import annotations

from typing import cast

from zoray.estimators.base import Estimator
from zoray.schema import RunConfig


def make_estimator(config: RunConfig) -> Estimator:
    """Return the estimator of a run."""
    return cast(Estimator, config.estimator_rule)
