"""Whether passes run as compiled code."""

from __future__ import annotations

import logging

from torch import nn

from zoray.forward.batch import Batch, batch_device
from zoray.forward.compiled import CompiledForward
from zoray.forward.prober import Prober
from zoray.forward.self_check.trials import EPSILON, POINTS, is_low_precision, tolerance
from zoray.memory.partitioned import is_partitioned

_LOW_PRECISION_TOLERANCE = 0.25
"""Compiled code rounds in other places. Code that ignores a perturbation, or its sign, is off by half or more."""

_LARGE_EPSILON = 0.1
"""This serves weights whose effect at `EPSILON` is hidden by the rounding of 16 bits, as a new adapter's is."""


def worth_compiling(model: nn.Module, batch: Batch) -> bool:
    """Return whether to compile: only resident weights on a GPU gain. A CPU would compile for minutes.

    Weights that are streamed or sharded come and go, which no compiled code expects.
    """
    resident = not any(is_partitioned(p) or hasattr(p, "host_values") for p in model.parameters())
    return resident and batch_device(batch).type == "cuda"


def compile_if_correct(prober: Prober, batch: Batch, count: int) -> None:
    """Run passes as compiled code from now on, if that gives the same losses on the first batch.

    Args:
        count: counts the points of a pass. Each number of them is compiled by itself.
    """
    model = prober.model.model
    count = max(2, count)
    points = (POINTS * count)[:count]
    compiled = CompiledForward(model)

    def losses(forward: CompiledForward | None, epsilon: float) -> list[float]:
        prober.model.compiled = forward
        return [mean.loss for mean in prober.losses(points, [batch] * count, epsilon)]

    low_precision = is_low_precision(model)
    allowed = _LOW_PRECISION_TOLERANCE if low_precision else tolerance(model)
    for epsilon in (EPSILON, _LARGE_EPSILON) if low_precision else (EPSILON,):
        expected = losses(None, epsilon)
        errors = [abs(one - other) for one, other in zip(losses(compiled, epsilon), expected, strict=True)]
        if all(error <= allowed * (max(expected) - min(expected)) for error in errors):
            return
    logging.getLogger(__name__).warning("passes run without torch.compile, whose losses differ by %.2g", max(errors))
    prober.model.compiled = None
