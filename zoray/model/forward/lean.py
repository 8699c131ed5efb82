"""Forwards of frozen RMS norms and gated MLPs that keep less for a backward pass.

The backward pass computes their outputs again, which takes no matrix product. A block of the Llama family then keeps
little more than half of what autograd would. They are recognized by what they compute on made-up numbers, since each
family has classes of its own.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import nn
from torch.nn import functional

_PROJECTIONS = ("gate_proj", "up_proj", "down_proj")

Norm = Callable[[torch.Tensor, torch.Tensor, float], torch.Tensor]
"""From an input, a weight and an epsilon to the RMS norm."""

Gate = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""From an MLP's gate and its up projection to silu(gate) * up."""


def direct(function: Any) -> Callable[..., torch.Tensor]:
    """Return the `apply` of an autograd function without its wrapper for `torch.func`, which takes as long again."""
    return cast(Any, super(torch.autograd.Function, function)).apply  # type: ignore[no-any-return]


def as_rows(x: torch.Tensor) -> torch.Tensor:
    """Return a tensor (..., features) as (tokens, features)."""
    shape = x.shape
    if len(shape) == 3 and shape[0] == 1:  # packed rows, for which this is faster
        return x.squeeze(0)
    return x.flatten(0, -2) if len(shape) > 1 else x.unsqueeze(0)


class _Recomputed:
    """The rows of a tensor that a backward pass computes again, once for all layers that have read it.

    Attributes:
        users: Number of layers that have yet to take them.
    """

    def __init__(self, function: Callable[..., torch.Tensor]) -> None:
        self.users = 0
        self._function = function
        self._rows: torch.Tensor | None = None

    def take(self, inputs: Sequence[torch.Tensor]) -> torch.Tensor:
        rows = self._rows
        if rows is None:
            rows = as_rows(self._function(*inputs))
        self.users -= 1
        self._rows = rows if self.users > 0 else None
        return rows


class Origin(NamedTuple):
    """How to compute a tensor again, bit for bit, from tensors that are kept anyway."""

    rows: _Recomputed
    inputs: tuple[torch.Tensor, ...]


def origin_of(tensor: torch.Tensor) -> Origin:
    """Return what a backward pass keeps in order to have a tensor."""
    origin, version = getattr(tensor, "zoray_origin", (None, None))
    return origin if origin and version == tensor._version else Origin(_Recomputed(torch.Tensor.detach), (tensor,))


def lean_forward(module: Any) -> Callable[[torch.Tensor], torch.Tensor] | None:
    """Return another forward for a frozen RMS norm or an MLP with SwiGLU, or None for any other module."""
    return norm_forward(module, rms_norm) or gated_forward(module, swiglu)


def norm_forward(module: Any, norm: Norm) -> Callable[[torch.Tensor], torch.Tensor] | None:
    """Return the forward of a frozen RMS norm that computes with this function, or None for any other module."""
    return partial(_norm_forward, norm, module) if _is(_is_rms_norm, module) else None


def gated_forward(module: Any, gate: Gate) -> Callable[[torch.Tensor], torch.Tensor] | None:
    """Return the forward of an MLP with SwiGLU that computes with this function, or None for any other module."""
    if not _is(_is_gated, module):
        return None
    return partial(_gated_forward, gate, *(module._modules[name] for name in _PROJECTIONS))


def _is(test: Callable[[Any], bool], module: Any) -> bool:
    with suppress(Exception), torch.no_grad():  # whatever a module may do with inputs that it does not expect
        return "forward" not in vars(module) and test(module)
    return False


def _is_gated(module: Any) -> bool:
    """Return whether a module computes down(silu(gate(x)) * up(x))."""
    if module._modules.keys() - {"act_fn"} != set(_PROJECTIONS) or module._parameters or not _takes_one(module):
        return False
    activation = module.act_fn.forward  # without the hooks of a weight store
    stand_in = copy(module)
    vars(stand_in).update(gate_proj=torch.neg, up_proj=torch.fliplr, down_proj=torch.sin, act_fn=activation)
    x = _made_up()
    return torch.equal(stand_in.forward(x), (functional.silu(-x) * x.fliplr()).sin())


def _is_rms_norm(module: Any) -> bool:
    if list(module._parameters) != ["weight"] or module._modules or module._parameters["weight"].requires_grad:
        return False
    if not (hasattr(module, "variance_epsilon") and _takes_one(module)):
        return False
    x = _made_up()
    weight = x[0, 0].cos()
    stand_in = copy(module)
    vars(stand_in)["weight"] = weight
    return torch.allclose(stand_in.forward(x), functional.rms_norm(x, x.shape[-1:], weight, module.variance_epsilon))


def _takes_one(module: nn.Module) -> bool:
    return len(inspect.signature(module.forward).parameters) == 1


def _made_up() -> torch.Tensor:
    """Return numbers from tiny ones, which show an epsilon, to huge ones, which show any clipping."""
    return (torch.arange(64.0).sin() * torch.logspace(-5, 4, 10)[:, None])[None]


def with_origin(tensor: torch.Tensor, function: Callable[..., torch.Tensor], *inputs: torch.Tensor) -> torch.Tensor:
    """Note on a tensor that it is `function(*inputs)`, if a backward pass may follow. Return the tensor."""
    if torch.is_grad_enabled():
        vars(tensor)["zoray_origin"] = Origin(_Recomputed(function), inputs), tensor._version
    return tensor


def _norm_forward(norm: Norm, module: Any, x: torch.Tensor) -> Any:
    weight = module._parameters["weight"]
    if weight.dtype != x.dtype:  # families differ in the dtype that they return then
        return type(module).forward(module, x)
    return norm(x, weight.detach(), module.variance_epsilon)


def rms_norm(x: torch.Tensor, weight: torch.Tensor, epsilon: float) -> torch.Tensor:
    """Compute a `Norm` with torch's operations."""
    if not torch.is_grad_enabled():
        return _normalized(x, _inverse_rms(x, epsilon), weight)
    factors = _inverse_rms(x.detach(), epsilon)
    return with_origin(_norm(x, factors, weight), _normalized, x, factors, weight)


def _inverse_rms(x: torch.Tensor, epsilon: float) -> torch.Tensor:
    norms = torch.linalg.vector_norm(x, dim=-1, keepdim=True, dtype=torch.float32)
    return torch.full_like(norms, epsilon).addcmul_(norms, norms, value=1 / x.shape[-1]).rsqrt_()


def _normalized(x: torch.Tensor, factors: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return (x * factors).to(x.dtype).mul_(weight)


class _Norm(torch.autograd.Function):
    """Computes `_normalized`, where the factors are 1 / RMS of x."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, factors: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(x, factors, weight)
        return _normalized(x, factors, weight)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        x, factors, weight = ctx.saved_tensors
        of_unit = (delta * weight).float()
        along = (of_unit * x).mean(-1, keepdim=True).mul_(factors.square())
        return of_unit.addcmul_(x, along, value=-1).mul_(factors).to(x.dtype), None, None


_norm = direct(_Norm)


def _gated_forward(function: Gate, gate: nn.Module, up: nn.Module, down: nn.Module, x: torch.Tensor) -> Any:
    return down(function(gate(x), up(x)))


def swiglu(gate: torch.Tensor, up: torch.Tensor) -> torch.Tensor:
    """Compute a `Gate` with torch's operations."""
    return with_origin(_gate(gate, up), _gated, gate, up) if torch.is_grad_enabled() else _gated(gate, up)


def _gated(gate: torch.Tensor, up: torch.Tensor) -> torch.Tensor:
    return functional.silu(gate).mul_(up)


class _Gated(torch.autograd.Function):
    """Computes `_gated`."""

    @staticmethod
    def forward(ctx: Any, gate: torch.Tensor, up: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(gate, up)
        return _gated(gate, up)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        gate, up = ctx.saved_tensors
        return torch.ops.aten.silu_backward.default(delta * up, gate), _gated(gate, delta)


_gate = direct(_Gated)
