"""Faster forwards for the linear layers of a model with LoRA adapters.

`peft` and autograd make half a dozen tensors of a layer's full width for an adapter of a few columns. Here its term is
added in place, and its gradient goes straight to its taps.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import nn

from zoray._core.backward.taps import Taps, is_linear
from zoray._core.forward.modules import is_conv1d

SMALL_MATRIX = 1 << 16
"""Number of weights below which oneDNN takes longer to set up a product than it saves."""


class FusedLayers:
    """Finds the layers of a model that have a faster forward.

    Attributes:
        inside: The adapters' modules, which only those forwards read.
    """

    def __init__(self, model: nn.Module) -> None:
        self._adapted = [module for module in model.modules() if _is_plain_lora(module)]
        self.inside = {module for layer in self._adapted for module in layer.modules()}
        self.inside -= {layer.base_layer for layer in self._adapted}
        head = getattr(model, "get_output_embeddings", lambda: None)()
        self._head = head if head is not None and is_frozen_linear(head) else None

    def forwards(self, taps: Taps | None) -> dict[nn.Module, Callable[..., Any]]:
        """Return the forwards, for a backward pass into these taps, or for a pass without gradients.

        They read the weights of submodules without calling them, so the weight store must hold the whole block.
        """
        forwards: dict[nn.Module, Callable[..., Any]] = {
            layer: partial(_adapted_forward, layer, taps) for layer in self._adapted
        }
        if self._head is not None:
            forwards[self._head] = FrozenHead(self._head)
        return forwards


def is_frozen_linear(module: nn.Module) -> bool:
    """Return whether a module is a plain linear layer of which nothing is trained."""
    return is_linear(module) and not any(parameter.requires_grad for parameter in module.parameters(recurse=False))


def _is_plain_lora(layer: Any) -> bool:
    """Return whether a module computes a frozen linear layer plus one trained LoRA adapter, and nothing else."""
    if (type(layer).__module__, type(layer).__name__) != ("peft.tuners.lora.layer", "Linear"):
        return False
    trained = {name for name, parameter in layer.named_parameters() if parameter.requires_grad}
    is_plain = trained == {"lora_A.default.weight", "lora_B.default.weight"} and not layer.lora_variant
    return is_plain and is_linear(layer.base_layer) and len({weight.dtype for weight in layer.parameters()}) == 1


def _weight(module: Any) -> torch.Tensor:
    """Return a linear layer's weight as (out, in), detached: a weight store may empty the parameter itself."""
    weight: torch.Tensor = module._parameters["weight"].detach()
    return weight.t() if is_conv1d(module) else weight


def _adapted_forward(layer: Any, taps: Taps | None, x: torch.Tensor) -> torch.Tensor:
    anchor = None if taps is None else taps.anchor
    outputs: torch.Tensor = _Adapted.apply(x.reshape(-1, x.shape[-1]), anchor, layer, taps)  # type: ignore[no-untyped-call]
    return outputs.view(*x.shape[:-1], outputs.shape[1])


class _Adapted(torch.autograd.Function):
    """Computes x W^T + bias + scaling (x A^T) B^T."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, anchor: torch.Tensor | None, layer: Any, taps: Taps | None) -> torch.Tensor:
        factors = [layer.lora_A["default"]._parameters["weight"], layer.lora_B["default"]._parameters["weight"]]
        down, up = (factor.detach() for factor in factors)
        weight = _weight(layer.base_layer)
        ctx.scaling = 0.0 if layer.disable_adapters else layer.scaling["default"]
        ctx.taps = [] if taps is None else [taps.get(factor) for factor in factors]
        # With the rank as the outer dimension, these thin products are several times faster on a CPU.
        up = up.t().contiguous()
        narrow = torch.mm(down, x.t()).mul_(ctx.scaling)  # (rank, tokens)
        ctx.save_for_backward(x, narrow, weight, down, up)
        return _linear(x, weight, layer.base_layer.bias).addmm_(narrow.t(), up)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, None, None, None]:
        x, narrow, weight, down, up = ctx.saved_tensors
        narrow_delta = torch.mm(up, delta.t()).mul_(ctx.scaling)
        down_tap, up_tap = ctx.taps
        if down_tap is not None:
            down_tap.add_gradient(_sum_over_tokens(narrow_delta, x))
        if up_tap is not None:
            up_tap.add_gradient(_sum_over_tokens(narrow, delta).t())
        if not ctx.needs_input_grad[0]:
            return None, None, None, None
        return _linear(delta, weight.t()).addmm_(narrow_delta.t(), down), None, None, None


def _sum_over_tokens(narrow: torch.Tensor, wide: torch.Tensor) -> torch.Tensor:
    """Return narrow @ wide. A sum of thousands of terms may be beyond the range of float16."""
    return narrow.float() @ wide.float() if wide.dtype == torch.float16 else narrow @ wide


class FrozenHead:
    """The forward of a head that is not trained. `ModelLoss` asks it for a slice of the vocabulary at a time."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def __call__(self, x: torch.Tensor) -> torch.Tensor:
        return self.of_tokens(x.reshape(-1, x.shape[-1]))(slice(None)).view(*x.shape[:-1], -1)

    def of_tokens(self, x: torch.Tensor, row: torch.Tensor | None = None) -> Callable[[slice], torch.Tensor]:
        weight = _weight(self._module)
        bias = self._module._parameters.get("bias")

        def outputs(part: slice) -> torch.Tensor:
            product: torch.Tensor = _Frozen.apply(x, weight[part].to(x.dtype))  # type: ignore[no-untyped-call]
            return product if bias is None else product + bias.detach()[part]

        return outputs


class _Frozen(torch.autograd.Function):
    """Computes x W^T."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(weight)
        return _linear(x, weight)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, None]:
        (weight,) = ctx.saved_tensors
        return _linear(delta, weight.t()), None


def _linear(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
    """Return x W^T + bias, by the faster library for this CPU."""
    is_large = len(x) and weight.numel() >= SMALL_MATRIX
    if is_large and x.device.type == "cpu" and x.dtype == torch.float32 and _prefers_onednn():
        product: torch.Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
        return product
    return nn.functional.linear(x, weight, bias)


@cache
def _prefers_onednn() -> bool:
    """Return whether this is an AMD CPU with AVX-512, which MKL, torch's choice for float32, leaves unused.

    Timing both would make the ledger depend on chance.
    """
    has_onednn = hasattr(torch.ops.mkldnn, "_linear_pointwise")
    is_amd = "AMD" in str(torch.cpu.get_capabilities().get("cpu_name"))
    return has_onednn and is_amd and torch.backends.cpu.get_cpu_capability() == "AVX512"
