"""Faster forwards for the layers of a model with LoRA adapters.

`peft` and autograd make half a dozen tensors of a layer's full width for an adapter of a few columns. Here its term is
added in place, and its gradient goes straight to its taps.

RMS norms and gated MLPs get a `lean_forward`: the backward pass computes their outputs again, which takes no matrix
product. A block of the Llama family then keeps little more than half of what autograd would. They are recognized by
what they compute on made-up numbers, since each family has classes of its own.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import cache, cached_property, partial
from typing import Any, NamedTuple, cast

import torch
from torch import nn
from torch.nn import functional

from zoray.model.backward.taps import Taps
from zoray.model.forward.adapters import is_lora_linear
from zoray.model.forward.frozen_head import FrozenHead
from zoray.model.forward.linear import FEW_ROWS, linear
from zoray.model.forward.modules import is_conv1d, is_linear, linear_weight
from zoray.spsa.directions import shape_of
from zoray.system import pulse
from zoray.system.devices import merges

_PROJECTIONS = ("gate_proj", "up_proj", "down_proj")

_PANEL = 32
"""Number of outputs in a panel of merged weights. Widths from 32 to 96 are equally fast."""


class FusedLayers:
    """Finds the layers of a model that have a faster forward.

    Attributes:
        inside: The adapters' modules, which only those forwards read.
    """

    def __init__(self, model: nn.Module) -> None:
        self._adapted = {module: _Adapter(module) for module in model.modules() if _is_plain_lora(module)}
        self.inside = {module for layer in self._adapted for module in layer.modules()}
        self.inside -= {layer.base_layer for layer in self._adapted}
        self._frozen: dict[nn.Module, Callable[..., Any]] = {}
        for module in model.modules():
            if forward := lean_forward(module):
                self._frozen[module] = forward
        head = getattr(model, "get_output_embeddings", lambda: None)()
        if head is not None and is_frozen_linear(head):
            self._frozen[head] = FrozenHead(head)

    def forwards(self, taps: Taps | None) -> dict[nn.Module, Callable[..., Any]]:
        """Return the forwards, for a backward pass into these taps, or for a pass without gradients.

        They read the weights of submodules without calling them, so the weight store must hold the whole block.
        """
        return self._frozen | {layer: partial(adapter.forward, taps) for layer, adapter in self._adapted.items()}

    @cached_property
    def merged_bytes(self) -> int:
        """Return the size of the merged copy of the adapted weights, or 0 if there may be none."""
        weights = [adapter.weight for adapter in self._adapted.values()]
        count = sum(math.prod(shape_of(weight)) for weight in weights)
        return 4 * count if merges(count, all(weight.dtype == torch.float32 for weight in weights)) else 0

    def merged_forwards(self, keep: bool) -> dict[nn.Module, Callable[..., Any]]:
        """Return forwards without gradients that read that copy. A small model spends much of a token on its adapters.

        Args:
            keep: Whether to make the copy now. Otherwise each call makes its own, which gives the same bits.
        """
        adapted = self._adapted if self.merged_bytes else {}
        return {
            layer: adapter.merged_forward() if keep else adapter.merge_and_run
            for layer, adapter in adapted.items()
            if not adapter.weight.is_meta  # another shard of a pipeline runs it
        }

    def is_lean(self, block: nn.Module) -> bool:
        """Return whether a block keeps at most one number for each input and output feature of its matrices."""
        trained = {module for module in block.modules() if any(p.requires_grad for p in module.parameters(False))}
        return trained <= self.inside and getattr(block, "mlp", None) in self._frozen


def is_frozen_linear(module: nn.Module) -> bool:
    """Return whether a module is a plain linear layer of which nothing is trained."""
    return is_linear(module) and not any(parameter.requires_grad for parameter in module.parameters(recurse=False))


def _is_plain_lora(layer: Any) -> bool:
    """Return whether a module computes a frozen linear layer plus one trained LoRA adapter, and nothing else."""
    if not is_lora_linear(layer):
        return False
    trained = {name for name, parameter in layer.named_parameters() if parameter.requires_grad}
    is_plain = trained == {"lora_A.default.weight", "lora_B.default.weight"}
    return is_plain and is_linear(layer.base_layer) and len({weight.dtype for weight in layer.parameters()}) == 1


class _Adapter:
    """Computes x W^T + bias + scaling (x A^T) B^T. Sampling calls it for each token, so it looks little up."""

    def __init__(self, layer: Any) -> None:
        self._layer = layer
        self._base = layer.base_layer._parameters
        self._is_transposed = is_conv1d(layer.base_layer)
        self._down = layer.lora_A["default"]._parameters
        self._up = layer.lora_B["default"]._parameters

    def forward(self, taps: Taps | None, x: torch.Tensor) -> torch.Tensor:
        down = self._down["weight"]
        up = self._up["weight"]
        weight = self._base["weight"].t() if self._is_transposed else self._base["weight"]
        bias = self._base.get("bias")
        scaling = self._scaling
        if torch.is_grad_enabled():
            anchor, own = (None, (None, None)) if taps is None else (taps.anchor, (taps.get(down), taps.get(up)))
            return _adapted(x, anchor, (origin_of(x), weight, down, up, bias, scaling, own))
        rows = x.reshape(-1, x.shape[-1])
        outputs = linear(rows, weight, bias)
        if scaling:
            _add_term(outputs, rows, down, up.t(), scaling)
        return outputs.view(*x.shape[:-1], outputs.shape[1])

    def merged_forward(self) -> Callable[[torch.Tensor], torch.Tensor]:
        """Return the forward with a merged copy. That is in panels of a few outputs, which a CPU reads in one run."""
        weight = linear_weight(self._layer.base_layer)
        bias = self._base.get("bias")
        count = len(weight) // _PANEL if weight.is_cpu and len(weight) % _PANEL == 0 else 1
        merged = torch.addmm(weight, self._up["weight"], self._down["weight"], alpha=self._scaling)
        panels = torch.unflatten(merged, 0, (count, -1)).mT.contiguous()  # (panels, in, outputs of one)

        def forward(x: torch.Tensor) -> torch.Tensor:
            products = torch.bmm(x.reshape(-1, x.shape[-1]).expand(count, -1, -1), panels)
            outputs = products.transpose(0, 1).reshape(*x.shape[:-1], weight.shape[0])
            return outputs if bias is None else outputs.add_(bias)

        return forward

    def merge_and_run(self, x: torch.Tensor) -> torch.Tensor:
        return self.merged_forward()(x)

    @property
    def weight(self) -> torch.Tensor:
        """Return the frozen parameter, which a weight store may have emptied."""
        weight: torch.Tensor = self._base["weight"]
        return weight

    @property
    def _scaling(self) -> float:
        return 0.0 if self._layer.disable_adapters else float(self._layer.scaling["default"])


def _add_term(
    outputs: torch.Tensor, x: torch.Tensor, down: torch.Tensor, up: torch.Tensor, scaling: float
) -> tuple[torch.Tensor, torch.Tensor]:
    """Add an adapter's term to the outputs. Return A x^T, (rank, tokens), and `up`, which is B^T, as it was read."""
    # With the rank as the outer dimension, these thin products are several times faster on a CPU.
    narrow = functional.linear(down, x)
    if x.shape[0] > FEW_ROWS:
        up = up.contiguous()
    outputs.addmm_(narrow.t(), up, alpha=scaling)
    return narrow, up


class _Adapted(torch.autograd.Function):
    """Computes what `_Adapter` does, and gives the gradients of A and B to their taps."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, anchor: torch.Tensor | None, others: Any) -> torch.Tensor:
        origin, weight, down, up, bias, scaling, taps = others  # each further argument costs autograd time
        shape = x.shape
        rows = _as_rows(x)
        outputs = linear(rows, weight, bias)
        # Views of the parameters, because a weight store may empty those before the backward pass.
        weights = weight.t(), down.detach()
        ctx.save_for_backward(*_add_term(outputs, rows, down, up.t(), scaling), *weights, *origin.inputs)
        origin.rows.users += taps[0] is not None
        ctx.others = origin.rows, shape, _as_scalar(scaling), taps
        return _unflatten(outputs, shape)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        pulse.advance()
        narrow, up, weight, down, *inputs = ctx.saved_tensors
        rows, shape, scaling, (down_tap, up_tap) = ctx.others
        delta = _as_rows(delta)
        narrow_delta = functional.linear(up.contiguous(), delta).mul_(scaling)
        if down_tap is not None:
            down_tap.add_gradient(_sum_over_tokens(narrow_delta, rows.take(inputs)))
        if up_tap is not None:
            up_tap.add_gradient(_sum_over_tokens(narrow * scaling, delta).t())
        if not ctx.needs_input_grad[0]:
            return None, None, None
        return _unflatten(linear(delta, weight).addmm_(narrow_delta.t(), down), shape), None, None


def _direct(function: Any) -> Callable[..., torch.Tensor]:
    """Return the `apply` of an autograd function without its wrapper for `torch.func`, which takes as long again."""
    return cast(Any, super(torch.autograd.Function, function)).apply  # type: ignore[no-any-return]


_adapted = _direct(_Adapted)


@cache
def _as_scalar(number: float) -> torch.Tensor:
    """Return a factor for tensors of any device. Each product with a Python number would make such a tensor anew."""
    return torch.tensor(number, dtype=torch.float32, device="cpu")


def _as_rows(x: torch.Tensor) -> torch.Tensor:
    """Return a tensor (..., features) as (tokens, features)."""
    shape = x.shape
    if len(shape) == 3 and shape[0] == 1:  # packed rows, for which this is faster
        return x.squeeze(0)
    return x.flatten(0, -2) if len(shape) > 1 else x.unsqueeze(0)


def _unflatten(rows: torch.Tensor, like: torch.Size) -> torch.Tensor:
    """Give new rows the leading sizes of a shape, in place. A model could not change a view of them in place."""
    is_packed = len(like) == 3 and like[0] == 1
    return rows.unsqueeze_(0) if is_packed else rows.resize_(*like[:-1], rows.shape[1])


def _sum_over_tokens(narrow: torch.Tensor, wide: torch.Tensor) -> torch.Tensor:
    """Return narrow @ wide. A sum of thousands of terms may be beyond the range of float16."""
    return narrow.float().mm(wide.float()) if wide.dtype == torch.float16 else narrow.mm(wide)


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
            rows = _as_rows(self._function(*inputs))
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
    vars(tensor)["zoray_origin"] = Origin(_Recomputed(function), inputs), tensor._version
    return tensor


def _norm_forward(module: Any, x: torch.Tensor) -> Any:
    weight = module._parameters["weight"]
    if weight.dtype != x.dtype:  # families differ in the dtype that they return then
        return type(module).forward(module, x)
    if not torch.is_grad_enabled():
        return _normalized(x, _inverse_rms(x, module.variance_epsilon), weight)
    weight = weight.detach()
    factors = _inverse_rms(x.detach(), module.variance_epsilon)
    return _with_origin(_norm(x, factors, weight), _normalized, x, factors, weight)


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


_norm = _direct(_Norm)


def _gated_forward(gate: nn.Module, up: nn.Module, down: nn.Module, x: torch.Tensor) -> Any:
    inputs = gate(x), up(x)
    if not torch.is_grad_enabled():
        return down(_gated(*inputs))
    return down(_with_origin(_gate(*inputs), _gated, *inputs))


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


_gate = _direct(_Gated)
