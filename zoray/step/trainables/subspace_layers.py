"""Subspace adapters: a layer's weight W becomes W + U R V, and only the r x r matrix R is trained.

As in LoRA-XS (arXiv 2405.17604) and LoRA-SB (arXiv 2411.19557). `subspace_bases` finds U and V. The result is an
ordinary LoRA adapter, with the factors U R and V.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.errors import ConfigError
from zoray.model.forward.modules import is_conv1d, linear_shape, ordered_product
from zoray.model.weights.masked import peft_task
from zoray.model.weights.peft import merge_adapter
from zoray.schema.trainables import MAX_SUBSPACE_RANK

Bases = Mapping[str, torch.Tensor]
"""`LAYER.U` (out, r) and `LAYER.V` (r, in) for each layer that has an adapter."""


class SubspaceAdapter(nn.Module):
    """Adds U R V x to the output of a linear layer. R starts at 0, and is float32 in any model."""

    U: torch.Tensor
    V: torch.Tensor

    def __init__(self, layer: nn.Module, u: torch.Tensor, v: torch.Tensor) -> None:
        super().__init__()
        self.register_buffer("U", u)
        self.register_buffer("V", v)
        self.R = nn.Linear(len(v), len(v), bias=False, device=v.device, dtype=torch.float32)
        nn.init.zeros_(self.R.weight)
        self.hook = layer.register_forward_hook(self._add)

    def _add(self, layer: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        inner = self.R(functional.linear(inputs[0].to(self.V.dtype), self.V).float())
        return output + functional.linear(inner.to(self.U.dtype), self.U).to(output.dtype)


def add_subspaces(model: Any, bases: Bases) -> None:
    """Give each layer that `bases` names an adapter.

    Raises:
        ConfigError: The bases do not fit the model.
    """
    layers = dict(model.named_modules())
    device = "cpu" if model.device.type == "meta" else model.device  # with vLLM the model has no weights here
    for name in sorted({key.rpartition(".")[0] for key in bases}):
        layer = layers.get(name)
        u = bases.get(f"{name}.U")
        v = bases.get(f"{name}.V")
        if layer is None or u is None or v is None or not _bases_fit(layer, u, v):
            what = f"The bases of layer {name!r} do not fit this model."
            advice = "Name core.safetensors of a run with `trainable: subspace` on the same model."
            raise ConfigError(what, where="trainable.subspace.file", advice=advice)
        # A copy is aligned in memory. The last bits of a product depend on that.
        u = u.to(device, model.dtype, copy=True)
        v = v.to(device, model.dtype, copy=True)
        # The name `core` is part of the parameter's name, and so of the run's identity.
        layer.core = SubspaceAdapter(layer, u, v)


def _bases_fit(layer: nn.Module, u: torch.Tensor, v: torch.Tensor) -> bool:
    if u.dim() != 2 or v.dim() != 2:
        return False
    return u.shape[1] == v.shape[0] <= MAX_SUBSPACE_RANK and linear_shape(layer) == (u.shape[0], v.shape[1])


def subspaces_of(model: nn.Module) -> dict[str, SubspaceAdapter]:
    """Return the model's subspace adapters, by the name of their layer."""
    modules = model.named_modules()
    return {name.removesuffix(".core"): module for name, module in modules if isinstance(module, SubspaceAdapter)}


def remove_subspaces(model: nn.Module) -> None:
    """Make the model its base model again."""
    for name, adapter in subspaces_of(model).items():
        adapter.hook.remove()
        del model.get_submodule(name).core


def as_lora(model: Any) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return the `peft.LoraConfig` and the weights of the equivalent LoRA adapter, zero-padded to one rank."""
    import peft

    adapters = subspaces_of(model)
    rank = max(len(adapter.V) for adapter in adapters.values())
    weights = {}
    for name, adapter in adapters.items():
        padding = rank - len(adapter.V)
        lora_b = ordered_product(adapter.U.float(), adapter.R.weight.detach()).to(adapter.U.dtype)
        weights[f"base_model.model.{name}.lora_A.weight"] = functional.pad(adapter.V, (0, 0, 0, padding))
        weights[f"base_model.model.{name}.lora_B.weight"] = functional.pad(lora_b, (0, padding))
    settings = peft.LoraConfig(
        r=rank,
        lora_alpha=rank,
        target_modules=list(adapters),
        task_type=peft_task(model),
        base_model_name_or_path=model.name_or_path,
        fan_in_fan_out=is_conv1d(model.get_submodule(min(adapters))),
    )
    return settings, weights


def merge_subspaces(model: Any) -> Any:
    """Return the model with its subspace adapters added to its weights."""
    settings, weights = as_lora(model)
    remove_subspaces(model)
    return merge_adapter(model, settings, weights)
