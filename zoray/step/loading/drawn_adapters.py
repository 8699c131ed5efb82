"""Rebuilds the first LoRA adapters of a run with `Trait.LIBRARY_INITIALIZATION`, which depend on the CPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from zoray.model.replica import Replica


def as_drawn(load: Callable[[], Replica], digest: str) -> Replica:
    """Load the model with each way of rounding, until it has the digest (hex) that the ledger began with."""
    replica = load()
    for fused in (True, False):
        if f"{replica.base_digest(by_index=True):016x}" == digest:
            break
        del replica
        with UniformKernel(fused):
            replica = load()
    return replica


class UniformKernel(TorchDispatchMode):
    """In this block, `uniform_` rounds as on another CPU.

    peft initializes adapters with `uniform_`, so a replay must round as the CPU did that began the run.

    Args:
        fused: Whether low + u (high - low) is one multiply-add, as with AVX2 and AVX-512. Otherwise it is rounded
            twice.
    """

    def __init__(self, fused: bool) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._precision = torch.float64 if fused else torch.float32  # float64 holds the result exactly

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation on tensors, and round it in the chosen way if it is `uniform_`."""
        kwargs = kwargs or {}
        if func is not torch.ops.aten.uniform_.default or len(args) < 3 or args[0].dtype != torch.float32:
            return func(*args, **kwargs)
        tensor = args[0]
        low = np.float32(args[1])
        high = np.float32(args[2])
        units = func(tensor, 0.0, 1.0, **kwargs).to(self._precision)
        return tensor.copy_(units * float(high - low) + float(low))
