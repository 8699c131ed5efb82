"""The linear probe without whitening and without a penalty. Each pass has examples of its own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn

    from zoray._core.data.base import Task
    from zoray._core.trainables.head import Head


def defaults(given: Mapping[str, Any], rules: int) -> dict[str, Any]:
    """Return the optimizer settings of a probe whose run file names none."""
    return {
        "method": "bold_driver",
        "directions": 256,
        "directions_per_pass": 32,
        "per_direction_batch_size": 256,
        "epsilon": 1e-2,
        "max_steps": 100,
    }


def make_file(self: Head, runnable_model: Callable[[], nn.Module], task: Task, rules: int) -> bytes:
    """Return the scale of the features of 32 examples."""
    from zoray._core.trainables.linear_probe import measure_scale

    return measure_scale(runnable_model(), task)
