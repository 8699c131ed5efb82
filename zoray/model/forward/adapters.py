"""The forward of `peft`'s plain LoRA layer, with its kernels and its calls of submodules, in a third of its Python."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

_ADAPTERS = ["default"]


def is_lora_linear(layer: Any) -> bool:
    """Return whether a module is `peft`'s LoRA layer around a linear one, and no variant of it such as DoRA."""
    is_of_peft = (type(layer).__module__, type(layer).__name__) == ("peft.tuners.lora.layer", "Linear")
    return is_of_peft and not layer.lora_variant


def lora_forwards(model: nn.Module) -> dict[nn.Module, Callable[..., Any]]:
    """Return a forward for each such layer that has one adapter."""
    layers: list[Any] = [layer for layer in model.modules() if is_lora_linear(layer) and "forward" not in vars(layer)]
    return {
        layer: partial(_forward, layer, layer.base_layer, layer.lora_A["default"], layer.lora_B["default"])
        for layer in layers
        if list(layer.lora_A) == _ADAPTERS
    }


def _forward(layer: Any, base: nn.Module, down: Any, up: nn.Module, x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    is_off = layer.disable_adapters or layer.merged or layer.active_adapters != _ADAPTERS
    if is_off or args or kwargs or layer.training or x.dtype != down._parameters["weight"].dtype:
        return type(layer).forward(layer, x, *args, **kwargs)
    result = base(x)
    scaling = layer.scaling["default"]
    term = up(down(x))
    total = result + (term if scaling == 1 else term * scaling)
    return total if total.dtype == result.dtype else total.to(result.dtype)
