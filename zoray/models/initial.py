"""First values of new weights, with the same bits on every machine.

The last bits of torch's random numbers depend on the device, and on a CPU on its vector instructions. The values here
are uniform, come from the raw stream of Philox, and depend on the seed and the parameter's name alone.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from zoray.directions.layout import shape_of
from zoray.memory.partitioned import is_partitioned, own_part

_USUAL_DEVIATION = 0.02


def initialize_head(model: Any, new: Collection[str], seed: int) -> None:
    """Draw the new matrices with the deviation that the model's configuration gives, and zero the new biases."""
    settings = model.config.get_text_config()
    deviation = getattr(settings, "initializer_range", None) or getattr(settings, "init_std", None)
    deviation = deviation or _USUAL_DEVIATION
    for name, parameter in model.named_parameters():
        if name in new and len(shape_of(parameter)) > 1:
            _draw(parameter, name, seed, math.sqrt(3) * deviation)
        elif name in new and name.endswith("bias"):
            own_part(parameter).values.zero_()


def initialize_adapters(model: nn.Module, seed: int) -> None:
    """Draw the random factor of each LoRA adapter, with the deviation that `peft` gives it."""
    for name, parameter in model.named_parameters():
        if ".lora_A." in name:
            _draw(parameter, name, seed, 1 / math.sqrt(math.prod(shape_of(parameter)[1:])))
        elif ".lora_embedding_B." in name:
            _draw(parameter, name, seed, math.sqrt(3))


def _draw(parameter: nn.Parameter, name: str, seed: int, bound: float) -> None:
    """Fill a parameter with values from (-bound, bound). Each step is exact, or one IEEE rounding."""
    shape = shape_of(parameter)
    key = np.array([seed, int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "little")], dtype=np.uint64)
    top_bits = np.random.Philox(key=key).random_raw(math.prod(shape)) >> np.uint64(40)
    values = torch.from_numpy((((top_bits + 0.5) / 2**23 - 1) * bound).astype(np.float32))
    if is_partitioned(parameter):
        part, start = own_part(parameter)
        part.copy_(values[start : start + len(part)])
    else:
        parameter.data.copy_(values.view(shape))


class UniformKernel(TorchDispatchMode):
    """In this block, `uniform_` rounds as on another CPU. Runs with `model_rules: 1` drew their adapters with it.

    Args:
        fused: low + u (high - low) is one multiply-add, as with AVX2 and AVX-512. Otherwise it is rounded twice.
    """

    def __init__(self, fused: bool) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._precision = torch.float64 if fused else torch.float32  # float64 holds the result exactly

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called in place of every operation on tensors."""
        kwargs = kwargs or {}
        if func is not torch.ops.aten.uniform_.default or len(args) < 3 or args[0].dtype != torch.float32:
            return func(*args, **kwargs)
        tensor, low, high = args[0], np.float32(args[1]), np.float32(args[2])
        units = func(tensor, 0.0, 1.0, **kwargs).to(self._precision)
        return tensor.copy_(units * float(high - low) + float(low))
