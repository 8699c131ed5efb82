"""The layers of bitsandbytes, in a form whose weights can be streamed and sharded.

A weight store moves parameters. bitsandbytes keeps a weight's scales outside of them, and its backward pass holds on to
the weight of the forward, past checkpointing. So the scales become a parameter, and the product saves its operands as
torch's own do.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from zoray.model.forward.packed_weights import packed_parameters
from zoray.model.forward.scaled import scaled_forwards
from zoray.model.weights import bnb_cpu
from zoray.model.weights.bnb import SCALES, quantized_layers
from zoray.schema.replica_keys import ModelKeys
from zoray.spsa.directions import shape_of


@contextmanager
def scales_as_parameters() -> Iterator[None]:
    """Give each layer its scales as a parameter, as soon as it gets a quantized weight during the block."""
    with register_module_parameter_registration_hook(_register_scales):
        yield


def _register_scales(layer: Any, name: str, weight: Any) -> None:
    if name != "weight" or not type(layer).__module__.startswith("bitsandbytes") or SCALES in layer._parameters:
        return
    if getattr(weight, "quant_state", None) is not None:
        scales = weight.quant_state.absmax = nn.Parameter(weight.quant_state.absmax, requires_grad=False)
    elif getattr(weight, "SCB", None) is not None:
        scales = layer.state.SCB = nn.Parameter(weight.SCB, requires_grad=False)
        weight.CB = weight.SCB = None  # they would keep the memory from which a store moves the weight
    else:
        return
    vars(scales)["_is_hf_initialized"] = True
    layer.register_parameter(SCALES, scales)


def freeze_scales(model: nn.Module) -> None:
    """Freeze the scales that a pattern has matched. They are no parameters in a resident replica."""
    for layer in quantized_layers(model).values():
        if SCALES in layer._parameters:
            layer.get_parameter(SCALES).requires_grad_(False)


def is_quantized_part(layer: nn.Module, name: str, parameter: torch.Tensor) -> bool:
    """Return whether a parameter holds quantized weights or their scales."""
    # A checkpoint made for FSDP has its codes in a floating-point type.
    has_codes = not parameter.is_floating_point() or getattr(parameter, "quant_state", None) is not None
    return not parameter.is_meta and (name == SCALES or has_codes)


def count_weights(model: nn.Module) -> int:
    """Return the number of a model's weights. A quantized layer counts as the plain one would."""
    sizes = {parameter: math.prod(shape_of(parameter)) for parameter in model.parameters()}
    layers: dict[str, Any] = quantized_layers(model)
    for layer in layers.values():
        sizes[layer.weight] = layer.in_features * layer.out_features
        if hasattr(layer, SCALES):
            del sizes[getattr(layer, SCALES)]
    for forward in scaled_forwards(model).values():
        first, *others = (value for name, value in forward.layer.named_parameters() if name != "bias")
        sizes |= dict.fromkeys(others, 0)
        sizes[first] = math.prod(forward.shape)
    for name, packing in packed_parameters(model).items():
        sizes[model.get_parameter(name)] = math.prod(packing.shape)
    return sum(sizes.values())


def replace_forwards(model: nn.Module, config: ModelKeys) -> None:
    """Give our forward to the quantized layers that a store will move, or that are on a CPU and may gain by it."""
    # `bnb_cpu.product` rounds otherwise than the library, whose bits a checkpoint that comes quantized keeps.
    in_pieces = config.quantization is not None
    for layer in quantized_layers(model).values():
        if SCALES in layer._parameters or (in_pieces and _has_4_bits(layer) and layer.weight.is_cpu):
            vars(layer)["forward"] = partial(_forward, layer, in_pieces)


def _has_4_bits(layer: Any) -> bool:
    return hasattr(layer, "quant_state")


def _forward(layer: Any, in_pieces: bool, x: torch.Tensor) -> torch.Tensor:
    if _has_4_bits(layer):
        state = layer.weight.quant_state
        inputs = x.to(layer.compute_dtype)
        product: _Product = _FourBits(state, in_pieces and bnb_cpu.suits_pieces(x, state))
        scales = layer._parameters.get(SCALES, state.absmax)
    else:
        inputs = x
        product = _EightBits(layer.state)
        scales = layer._parameters[SCALES]
    bias = None if layer.bias is None else layer.bias.to(inputs.dtype)
    # `data`, because a store empties the parameters themselves before the backward pass.
    outputs: torch.Tensor = _Frozen.apply(inputs, bias, layer.weight.data, scales.data, product)
    return outputs.to(x.dtype)


class _FourBits:
    """The products of `Linear4bit`, for given tensors."""

    def __init__(self, state: Any, in_pieces: bool) -> None:
        self._state = state
        self._in_pieces = in_pieces

    def forward(self, x: torch.Tensor, bias: torch.Tensor | None, weight: torch.Tensor, scales: torch.Tensor) -> Any:
        import bitsandbytes

        library: Any = bitsandbytes
        state = self._with(scales)
        if not self._in_pieces:
            return library.matmul_4bit(x, weight, bias=bias, quant_state=state)
        outputs = bnb_cpu.product(x.flatten(0, -2) if x.dim() > 1 else x[None], weight, state)
        # A copy: autograd forbids changing a view that a function returns, and models add to outputs in place.
        outputs = outputs.view(*x.shape[:-1], state.shape[0])
        return outputs.clone() if bias is None else outputs + bias

    def backward(self, delta: torch.Tensor, weight: torch.Tensor, scales: torch.Tensor) -> Any:
        from bitsandbytes import functional

        library: Any = functional
        state = self._with(scales)
        if not self._in_pieces:
            return delta @ library.dequantize_4bit(weight, state).to(delta.dtype)
        rows = bnb_cpu.transposed_product(delta.reshape(-1, delta.shape[-1]), weight, state)
        return rows.view(*delta.shape[:-1], state.shape[1])

    def _with(self, scales: torch.Tensor) -> Any:
        state = copy(self._state)
        state.absmax = scales
        if state.code.device != scales.device:  # a store moves only parameters; these few numbers then stay
            state.to(scales.device)
            self._state.code = state.code
            self._state.offset = state.offset
        return state


class _EightBits:
    """The products of `Linear8bitLt`, for given tensors."""

    def __init__(self, state: Any) -> None:
        self._state = state

    def forward(self, x: torch.Tensor, bias: torch.Tensor | None, weight: torch.Tensor, scales: torch.Tensor) -> Any:
        import bitsandbytes

        library: Any = bitsandbytes
        state = copy(self._state)
        state.is_training = False
        state.CB = weight
        state.SCB = scales
        return library.matmul(x, weight, bias=bias, state=state)

    def backward(self, delta: torch.Tensor, weight: torch.Tensor, scales: torch.Tensor) -> Any:
        dequantized = weight.to(delta.dtype).mul_(scales[:, None] * (1.0 / 127.0))
        return (delta.reshape(-1, delta.shape[-1]).contiguous() @ dequantized).view(*delta.shape[:-1], weight.shape[1])


_Product = _FourBits | _EightBits


class _Frozen(torch.autograd.Function):
    """Computes x W^T + bias, for a quantized W that is not trained."""

    @staticmethod
    def forward(
        ctx: Any,
        x: torch.Tensor,
        bias: torch.Tensor | None,
        weight: torch.Tensor,
        scales: torch.Tensor,
        product: _Product,
    ) -> Any:
        ctx.save_for_backward(weight, scales)
        ctx.product = product
        return product.forward(x, bias, weight, scales)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        of_x = ctx.product.backward(delta, *ctx.saved_tensors) if ctx.needs_input_grad[0] else None
        of_bias = delta.reshape(-1, delta.shape[-1]).sum(0) if ctx.needs_input_grad[1] else None
        return of_x, of_bias, None, None, None
