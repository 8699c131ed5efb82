"""What a pass computes on a GPU in place of the plain model's operations.

Each `Kernel` changes the last bits of a pass. So the self-check confirms it (`self_check.kernels`), the ledger's header
records it, and all replicas use the same ones.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from enum import StrEnum
from functools import partial
from traceback import walk_tb
from typing import Any

import torch
from torch import nn

from zoray.model.forward.lean import gated_forward, norm_forward, with_origin
from zoray.shards.turns import own_attributes

_ROTATION = "apply_rotary_pos_emb"
"""Name of the function in each family's Python module that applies RoPE."""


class Kernel(StrEnum):
    """A part of a pass on a GPU, under its name in the header."""

    BUCKETS = "buckets"
    """Padded rows get the width of a bucket."""

    ATTENTION = "attention"
    """Packed rows are padded to a bucket, and attend in one call of torch's `varlen_attn`."""

    NORM = "norm"
    ROTATION = "rotation"
    ACTIVATION = "activation"
    """Liger's kernels for frozen RMS norms, RoPE and SwiGLU."""

    LOSS = "loss"
    """A frozen head's cross entropy in one pass over the logits."""


_IN_MODULE = {
    "torch.nn.attention.varlen": Kernel.ATTENTION,
    "liger_kernel.ops.rms_norm": Kernel.NORM,
    "liger_kernel.ops.rope": Kernel.ROTATION,
    "liger_kernel.ops.swiglu": Kernel.ACTIVATION,
    "zoray.model.forward.softmax_kernel": Kernel.LOSS,
}
"""The Python module that launches each kernel, in the forward and in the backward pass."""


class Kernels:
    """Some kernels, and the places in a model that Liger's take. Make it while the model has its own forwards."""

    def __init__(self, model: nn.Module | None = None, names: Collection[Kernel] = ()) -> None:
        self.names = frozenset(names)
        self._changes = [change for name in names if model is not None for change in places_of(model, name)]

    def running(self) -> AbstractContextManager[None]:
        """Return the context in which the model computes with them."""
        return own_attributes(self._changes)


def failed_kernel(error: BaseException) -> Kernel | None:
    """Return the kernel in which an error was raised, if any."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    return next(filter(None, map(_IN_MODULE.get, modules)), None)


def places_of(model: nn.Module, kernel: Kernel) -> list[tuple[Any, str, Any]]:
    """Return each object whose function one of Liger's kernels can replace, with that name and the replacement."""
    if kernel is Kernel.ROTATION:
        families = dict.fromkeys(sys.modules.get(type(module).__module__) for module in model.modules())
        rotating = [family for family in families if hasattr(family, _ROTATION)]
        return [(family, _ROTATION, partial(_rotation, getattr(family, _ROTATION))) for family in rotating]
    if kernel is Kernel.NORM:
        forwards = {module: norm_forward(module, fused_norm) for module in model.modules()}
    elif kernel is Kernel.ACTIVATION:
        forwards = {module: gated_forward(module, fused_swiglu) for module in model.modules()}
    else:
        return []
    return [(module, "forward", forward) for module, forward in forwards.items() if forward]


def fused_norm(x: torch.Tensor, weight: torch.Tensor, epsilon: float) -> torch.Tensor:
    """Compute a `lean.Norm` in one kernel."""
    from liger_kernel.ops.rms_norm import LigerRMSNormFunction

    def norm(x: torch.Tensor, weight: torch.Tensor) -> Any:
        # Not in place: the gradient of the output may also be that of a residual.
        return LigerRMSNormFunction.apply(x, weight, epsilon, 0.0, "llama", False)

    return with_origin(norm(x, weight), norm, x, weight)


def fused_swiglu(gate: torch.Tensor, up: torch.Tensor) -> torch.Tensor:
    """Compute a `lean.Gate` in one kernel. Its backward pass overwrites both inputs."""
    from liger_kernel.ops.swiglu import LigerSiLUMulFunction

    return with_origin(LigerSiLUMulFunction.apply(gate, up), LigerSiLUMulFunction.apply, gate, up)


def _rotation(own: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Rotate queries and keys (rows, heads, tokens, features). Any other form of the call goes to the family's own."""
    from liger_kernel.ops.rope import LigerStridedRopeFunction

    if kwargs or len(args) != 4:
        return own(*args, **kwargs)
    query, key, cosines, sines = args
    has_one_dtype = query.dtype == key.dtype == cosines.dtype
    if not (has_one_dtype and query.dim() == 4 and cosines.shape == (1, *query.shape[2:]) == (1, *key.shape[2:])):
        return own(*args)
    by_token = query.transpose(1, 2), key.transpose(1, 2)
    query, key = LigerStridedRopeFunction.apply(*by_token, cosines[0], sines[0], query.shape[3], 1)
    return query.transpose(1, 2), key.transpose(1, 2)
