"""Samples and the KL term under `data_rules: 3`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    import torch


def no_repeats(examples: npt.NDArray[np.int64], rules: int) -> npt.NDArray[np.int64]:
    """Give a prompt the same seeds, however often a step has it."""
    return np.zeros_like(examples)


def kl_penalties(loss: object, log_ratios: torch.Tensor) -> torch.Tensor:
    """Return Schulman's k3, whose gradient is 1 - reference / p times that of log p."""
    return log_ratios.expm1() - log_ratios
