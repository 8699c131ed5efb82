"""Which layers of a model get a faster forward in backward passes, and in the same run's evaluations and samples."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cached_property, partial
from typing import Any

import torch
from torch import nn

from zoray.model.backward.taps import Taps
from zoray.model.forward.adapters import adapt, is_plain_lora
from zoray.model.forward.frozen_head import FrozenHead
from zoray.model.forward.lean import lean_forward
from zoray.model.forward.modules import is_linear, linear_weight
from zoray.spsa.directions import shape_of
from zoray.system.devices import merges

_PANEL = 32
"""Number of outputs in a panel of merged weights. Widths from 32 to 96 are equally fast."""


class FusedLayers:
    """Finds the layers of a model that have a faster forward.

    Attributes:
        inside: The adapters' modules, which only those forwards read.
        frozen: The forwards of norms, MLPs and the head.
    """

    def __init__(self, model: nn.Module) -> None:
        self._fusing = adapt(model)
        self._adapted: set[Any] = set(filter(_is_trained_lora, model.modules()))
        self.inside = {module for layer in self._adapted for module in layer.modules()}
        self.inside -= {layer.base_layer for layer in self._adapted}
        self.frozen: dict[nn.Module, Callable[..., Any]] = {}
        for module in model.modules():
            if forward := lean_forward(module):
                self.frozen[module] = forward
        head = getattr(model, "get_output_embeddings", lambda: None)()
        if head is not None and is_frozen_linear(head):
            self.frozen[head] = FrozenHead(head)

    def adapters(self, taps: Taps | None) -> AbstractContextManager[None]:
        """Return the context that fuses the adapters, for a backward pass into these taps or for a pass without one."""
        return self._fusing.of(self._adapted, taps)

    @cached_property
    def merged_bytes(self) -> int:
        """Return the size of the merged copy of the adapted weights, or 0 if there may be none."""
        weights = [layer.base_layer._parameters["weight"] for layer in self._adapted]
        count = sum(math.prod(shape_of(weight)) for weight in weights)
        return 4 * count if merges(count, all(weight.dtype == torch.float32 for weight in weights)) else 0

    def merged_forwards(self, keep: bool) -> dict[nn.Module, Callable[..., Any]]:
        """Return forwards without gradients that read that copy. A small model spends much of a token on its adapters.

        Args:
            keep: Whether to make the copy now. Otherwise each call makes its own, which gives the same bits.
        """
        return {
            layer: _merged_forward(layer) if keep else partial(_merge_and_run, layer)
            for layer in (self._adapted if self.merged_bytes else ())
            if not layer.base_layer._parameters["weight"].is_meta  # another shard of a pipeline runs it
        }

    def is_lean(self, block: nn.Module) -> bool:
        """Return whether a block keeps at most one number for each input and output feature of its matrices."""
        trained = {module for module in block.modules() if any(p.requires_grad for p in module.parameters(False))}
        return trained <= self.inside and getattr(block, "mlp", None) in self.frozen


def is_frozen_linear(module: nn.Module) -> bool:
    """Return whether a module is a plain linear layer of which nothing is trained."""
    return is_linear(module) and not any(parameter.requires_grad for parameter in module.parameters(recurse=False))


def _is_trained_lora(layer: Any) -> bool:
    """Return whether a module computes a frozen linear layer plus one trained LoRA adapter, all in one dtype."""
    if not is_plain_lora(layer):
        return False
    trained = {name for name, parameter in layer.named_parameters() if parameter.requires_grad}
    has_one_dtype = len({weight.dtype for weight in layer.parameters()}) == 1
    return trained == {"lora_A.default.weight", "lora_B.default.weight"} and has_one_dtype


def _merged_forward(layer: Any) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return the forward with a merged copy. That is in panels of a few outputs, which a CPU reads in one run."""
    weight = linear_weight(layer.base_layer)
    bias = layer.base_layer._parameters.get("bias")
    count = len(weight) // _PANEL if weight.is_cpu and len(weight) % _PANEL == 0 else 1
    factors = (part["default"]._parameters["weight"] for part in (layer.lora_B, layer.lora_A))
    merged = torch.addmm(weight, *factors, alpha=0.0 if layer.disable_adapters else float(layer.scaling["default"]))
    panels = torch.unflatten(merged, 0, (count, -1)).mT.contiguous()  # (panels, in, outputs of one)

    def forward(x: torch.Tensor) -> torch.Tensor:
        products = torch.bmm(x.reshape(-1, x.shape[-1]).expand(count, -1, -1), panels)
        outputs = products.transpose(0, 1).reshape(*x.shape[:-1], weight.shape[0])
        return outputs if bias is None else outputs.add_(bias)

    return forward


def _merge_and_run(layer: Any, x: torch.Tensor) -> torch.Tensor:
    return _merged_forward(layer)(x)
