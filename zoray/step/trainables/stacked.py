"""Calibrated adapters on top of a saved LoRA adapter, which stays frozen. An export joins both into one adapter.

The saved adapter is not merged into the base weights: those may be quantized, or have too few bits to hold it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.model.forward.modules import is_conv1d, linear_shape
from zoray.step.trainables.calibrated_layers import zero_layer
from zoray.step.trainables.targets import shortened


class StackedAdapter(nn.Module):
    """Adds `scaling` B A x to the output of a layer, which may have a LoRA adapter. It is that layer's `stacked`.

    Args:
        of_peft: Any LoRA layer of the model. While `peft` disables it, this adapter is off too.
    """

    def __init__(self, layer: nn.Module, rank: int, scaling: int, of_peft: Any) -> None:
        super().__init__()
        out_features, in_features = linear_shape(layer) or (0, 0)
        like = next(parameter for name, parameter in of_peft.named_parameters() if name.startswith("lora_"))
        self.A = zero_layer(in_features, rank, like).requires_grad_(False)
        self.B = zero_layer(rank, out_features, like)
        self.scaling = scaling
        self._of_peft = [of_peft]  # in a list, it is no submodule
        self.hook = layer.register_forward_hook(self._add)

    def _add(self, layer: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> Any:
        if self._of_peft[0].disable_adapters:
            return output
        term = self.B(self.A(inputs[0]))
        return output + (term if self.scaling == 1 else term * self.scaling)


def stack_adapters(model: nn.Module, layers: Iterable[nn.Module], rank: int, scaling: int) -> None:
    """Freeze a `PeftModel`, and give some of its layers a `StackedAdapter`. Its factors start at 0."""
    model.requires_grad_(False)
    *_, of_peft = _lora_layers(model).values()
    for layer in layers:
        layer.stacked = StackedAdapter(layer, rank, scaling, of_peft)


def stacked_adapters(base: nn.Module) -> dict[str, Any]:
    """Return the `StackedAdapter`s of a model of transformers, by the names of their layers."""
    return {name: layer.stacked for name, layer in base.named_modules() if "stacked" in layer._modules}


def join_adapters(model: Any) -> None:
    """Turn a `PeftModel` with stacked adapters into a plain one with the same outputs: B A + B' A' = [B B'] [A; A'].

    All layers get one rank and the scaling 1, because servers and converters ignore `rank_pattern`. Only the adapters
    of fused experts keep their own.
    """
    base = model.get_base_model()
    stacked = stacked_adapters(base)
    for name, adapter in stacked.items():
        adapter.hook.remove()
        del base.get_submodule(name).stacked
    saved = _lora_layers(base)
    experts = {name: layer for name, layer in saved.items() if hasattr(layer, "parameter_name")}
    terms = {name: [_term(layer)] for name, layer in saved.items() if name not in experts}
    for name, adapter in stacked.items():
        if name not in saved:
            base.set_submodule(name, _with_lora(base.get_submodule(name)))
        terms.setdefault(name, []).append((adapter.A.weight, adapter.B.weight, adapter.scaling))
    rank = max(sum(len(down) for down, _, _ in of_layer) for of_layer in terms.values())
    for name, of_layer in terms.items():
        _set_factors(base.get_submodule(name), of_layer, rank)
    settings = model.peft_config["default"]
    settings.r = settings.lora_alpha = rank
    settings.use_rslora = False
    settings.target_modules = shortened(terms, base)
    settings.exclude_modules = settings.layers_to_transform = settings.layers_pattern = None
    patterns = {f"{name.replace('.base_layer', '')}.{layer.parameter_name}": layer for name, layer in experts.items()}
    settings.rank_pattern = {name: layer.r["default"] for name, layer in patterns.items()}
    settings.alpha_pattern = {name: layer.r["default"] * layer.scaling["default"] for name, layer in patterns.items()}


_Term = tuple[torch.Tensor, torch.Tensor, float]
"""The factors A (rank, in) and B (out, rank), and their scaling."""


def _lora_layers(model: nn.Module) -> dict[str, Any]:
    return {name: layer for name, layer in model.named_modules() if "lora_A" in layer._modules}


def _factors(layer: Any) -> tuple[nn.Parameter, nn.Parameter]:
    if "default" in layer.lora_embedding_A:
        return layer.lora_embedding_A["default"], layer.lora_embedding_B["default"]
    return layer.lora_A["default"].weight, layer.lora_B["default"].weight


def _term(layer: Any) -> _Term:
    return *_factors(layer), layer.scaling["default"]


def _with_lora(layer: nn.Module) -> nn.Module:
    """Return `peft`'s LoRA layer around a linear one."""
    import peft

    settings = peft.LoraConfig(r=1, target_modules=["layer"], fan_in_fan_out=is_conv1d(layer))
    return peft.inject_adapter_in_model(settings, nn.ModuleDict({"layer": layer})).get_submodule("layer")


def _set_factors(layer: Any, terms: list[_Term], rank: int) -> None:
    """Let a LoRA layer compute the sum of the terms. Zeros fill up the rank."""
    like = terms[0][0]
    down = torch.cat([down.detach().to(like) for down, _, _ in terms])
    up = torch.cat([(up.detach().float() * scaling).to(like) for _, up, scaling in terms], dim=1)
    inner = (0, 0) * (down.dim() - 2)  # a convolution's factors have a third dimension
    own_down, own_up = _factors(layer)
    own_down.data = functional.pad(down, (*inner, 0, 0, 0, rank - len(down)))
    own_up.data = functional.pad(up, (*inner, 0, rank - len(down)))
    layer.r["default"] = layer.lora_alpha["default"] = rank
    layer.scaling["default"] = 1.0
