"""RMS norms and gated MLPs whose outputs a backward pass computes again, which takes no matrix product.

With them, a block of the Llama family keeps little more than half of what autograd would. Modules are recognized by
what they compute on made-up numbers, since each family has classes of its own.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

_PROJECTIONS = ("gate_proj", "up_proj", "down_proj")


class Origin(NamedTuple):
    """A function, and tensors that are kept anyway, from which it computes a tensor again, bit for bit."""

    function: Callable[..., torch.Tensor]
    inputs: tuple[torch.Tensor, ...]


def origin_of(tensor: torch.Tensor) -> Origin:
    """Return what a backward pass keeps in order to have a tensor."""
    origin, version = getattr(tensor, "zoray_origin", (None, None))
    return origin if origin and version == tensor._version else Origin(torch.Tensor.detach, (tensor,))


def lean_forward(module: Any) -> Callable[[torch.Tensor], torch.Tensor] | None:
    """Return another forward for a frozen RMS norm or an MLP with SwiGLU, or None for any other module."""
    if "forward" in vars(module):
        return None
    with suppress(Exception), torch.no_grad():  # whatever a module may do with inputs that it does not expect
        if _is_rms_norm(module):
            return partial(_norm_forward, module)
        if _is_gated(module):
            return partial(_gated_forward, *(module._modules[name] for name in _PROJECTIONS))
    return None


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


def _with_origin(tensor: torch.Tensor, function: Callable[..., torch.Tensor], *inputs: torch.Tensor) -> torch.Tensor:
    vars(tensor)["zoray_origin"] = Origin(function, inputs), tensor._version
    return tensor


def _norm_forward(module: Any, x: torch.Tensor) -> Any:
    weight = module._parameters["weight"]
    if weight.dtype != x.dtype:  # families differ in the dtype that they return then
        return type(module).forward(module, x)
    if not torch.is_grad_enabled():
        return _normalized(x, _inverse_rms(x, module.variance_epsilon), weight)
    weight = weight.detach()
    factors = _inverse_rms(x.detach(), module.variance_epsilon)
    output = _Norm.apply(x, factors, weight)  # type: ignore[no-untyped-call]
    return _with_origin(output, _normalized, x, factors, weight)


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


def _gated_forward(gate: nn.Module, up: nn.Module, down: nn.Module, x: torch.Tensor) -> Any:
    inputs = gate(x), up(x)
    if not torch.is_grad_enabled():
        return down(_gated(*inputs))
    return down(_with_origin(_Gated.apply(*inputs), _gated, *inputs))  # type: ignore[no-untyped-call]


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
        return torch.ops.aten.silu_backward(delta * up, gate), _gated(gate, delta)
