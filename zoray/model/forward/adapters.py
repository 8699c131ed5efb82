"""Finds a model's LoRA layers, and gives them Zoray's forward, once and for good (`adapted_linear`)."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from typing import Any

from torch import nn

from zoray.model.forward.modules import is_linear
from zoray.shards.turns import own_attributes

_CLASSES = {("peft.tuners.lora.layer", "Linear"), ("zoray.model.forward.adapted_linear", "AdaptedLinear")}


class Fusing:
    """What the adapted layers of one model read in each forward.

    Attributes:
        layers: Those that compute their base and their adapter in one output at the moment.
        taps: The `Taps` that get their gradients, or None.
    """

    layers: Collection[nn.Module] = ()
    taps: Any = None

    def of(self, layers: Collection[nn.Module], taps: Any) -> AbstractContextManager[None]:
        """Return the context in which these layers are fused."""
        return own_attributes([(self, "layers", layers), (self, "taps", taps)])


def adapt(model: nn.Module) -> Fusing:
    """Turn the model's LoRA layers into `AdaptedLinear`, unless they are, and return what they share."""
    layers: list[Any] = list(filter(is_lora_linear, model.modules()))
    fusing = next((layer.fusing for layer in layers if "fusing" in vars(layer)), None) or Fusing()
    for layer in layers:
        from zoray.model.forward.adapted_linear import AdaptedLinear  # it imports peft

        layer.__class__ = AdaptedLinear
        layer.fusing = fusing
    return fusing


def is_lora_linear(layer: Any) -> bool:
    """Return whether a module is `peft`'s LoRA layer around a linear one, and no variant of it such as DoRA."""
    return (type(layer).__module__, type(layer).__name__) in _CLASSES and not layer.lora_variant


def is_plain_lora(layer: Any) -> bool:
    """Return whether a module computes a linear layer plus one LoRA adapter, and nothing else but for its hooks."""
    if not is_lora_linear(layer) or "forward" in vars(layer) or list(layer.lora_A) != ["default"]:
        return False
    return is_linear(layer.base_layer) and layer.lora_B["default"].bias is None
