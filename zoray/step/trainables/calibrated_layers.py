"""The layers of `trainable: calibrated`: which get an adapter, and how the run's factors A get into them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from zoray.errors import ModelError, RunError, shorten
from zoray.model.forward.modules import linear_shape, ordered_product
from zoray.model.weights.heads import output_layer
from zoray.shards.base import own_part
from zoray.shards.blocks import text_blocks
from zoray.spsa.directions import shape_of
from zoray.step.trainables.calibration import Target
from zoray.step.trainables.targets import adaptable_layers

_HEAD = "head"
"""Name of the factor of a classifier's head in the run's file."""


def output_projections(model: Any) -> dict[str, Target]:
    """Return the last linear layer of each attention and MLP in the upper two thirds of the blocks, by name.

    They are `o_proj` and `down_proj` in a Llama. The model may have its adapters already, and needs no weights.

    Raises:
        ModelError: There is none.
    """
    hidden_size = model.config.get_text_config(decoder=True).hidden_size
    layers = {layer: name for name, layer in adaptable_layers(model).items() if linear_shape(layer)}
    inside = {inner for layer in layers for inner in layer.modules() if inner is not layer}
    blocks = text_blocks(model)
    if model.config.is_encoder_decoder:  # only the decoder has the positions that are trained
        blocks = [block for block in blocks if block in set(model.get_decoder().modules())]

    def is_projection(module: nn.Module) -> bool:
        if module not in layers or module in inside or ".experts." in f"{layers[module]}.":
            return False
        return bool((linear_shape(module) or (0, 0))[0] == hidden_size)

    targets = {}
    for block in blocks[len(blocks) // 3 :]:
        for part in _parts(block):
            if projections := list(filter(is_projection, part.modules())):
                targets[layers[projections[-1]]] = Target(projections[-1], block)
    if not targets:
        what = f"{type(model).__name__} has no transformer block with an output projection that can be adapted."
        raise ModelError(what, where="trainable", advice="Use trainable: lora with optimizer: adamw.")
    return targets


def _parts(block: nn.Module) -> Iterator[nn.Module]:
    """Yield a block's attentions, MLP and norms. T5 has them in a list."""
    for child in block.children():
        yield from child.children() if isinstance(child, nn.ModuleList) else iter([child])


def calibration_targets(model: Any) -> dict[str, Target]:
    """Return the layers that need a factor, by their names in the run's file. With vLLM, the model has no adapters."""
    targets = output_projections(model.get_base_model() if hasattr(model, "peft_config") else model)
    head = adapted_head(model)
    return targets if head is None else targets | {_HEAD: Target(head, None)}


class HeadAdapter(nn.Module):
    """Adds B A x to the logits of a classifier. `peft` can save a head or adapt it, and this one needs both."""

    def __init__(self, layer: nn.Linear, rank: int) -> None:
        super().__init__()
        self.A = zero_layer(layer.in_features, rank, layer.weight).requires_grad_(False)
        self.B = zero_layer(rank, layer.out_features, layer.weight)

    def add_to(self, layer: nn.Module) -> None:
        self.hook = layer.register_forward_hook(lambda _, args, output: output + self.B(self.A(args[0])))
        layer.calibrated = self


def zero_layer(in_features: int, out_features: int, like: torch.Tensor) -> nn.Linear:
    """Return a linear layer of zeros, with the dtype and the device of a tensor."""
    layer = nn.Linear(in_features, out_features, bias=False, device="meta")
    layer.weight = nn.Parameter(torch.zeros(out_features, in_features, dtype=like.dtype, device=like.device))
    return layer


def add_head_adapter(model: Any, rank: int) -> None:
    """Give the output layer of a `PeftModel`'s head an adapter. `peft` has copied the head, and runs the copy."""
    layer = output_layer(model, model.config.num_labels)
    if not isinstance(layer, nn.Linear):
        what = f"The head of {type(model.get_base_model()).__name__} does not end in a linear layer."
        raise ModelError(what, where="trainable", advice="Use trainable: lora with optimizer: adamw.")
    HeadAdapter(layer, rank).add_to(layer)


@contextmanager
def without_head_adapter(model: nn.Module) -> Iterator[None]:
    """Let a classifier end in a plain linear layer during the block."""
    layer = adapted_head(model)
    if layer is None:
        yield
        return
    adapter = layer._modules.pop("calibrated")
    adapter.hook.remove()
    try:
        yield
    finally:
        adapter.add_to(layer)


def adapted_head(model: nn.Module) -> Any:
    """Return the layer that has a `HeadAdapter`, or None."""
    return next((module for module in model.modules() if "calibrated" in module._modules), None)


def merge_head_adapter(model: nn.Module) -> None:
    """Add a `HeadAdapter` to its layer's weight, and remove it."""
    layer = adapted_head(model)
    if layer is not None:
        adapter = layer.calibrated
        change = ordered_product(adapter.B.weight.detach().float(), adapter.A.weight.detach().float())
        layer.weight.data = (layer.weight.detach().float() + change).to(layer.weight.dtype)
        adapter.hook.remove()
        del layer.calibrated


def write_factors(model: Any, adapters: Mapping[str, Any], factors: Mapping[str, torch.Tensor]) -> None:
    """Put the factors A into the adapters of a `PeftModel`, wherever its weights are.

    Args:
        adapters: The linear layer that holds A, by the name of each adapted layer but the head.

    Raises:
        RunError: They are not those of this model's adapters.
    """
    layers = dict(adapters)
    if (head := adapted_head(model)) is not None:
        layers[_HEAD] = head.calibrated.A
    needed = {(name, shape_of(layer.weight)) for name, layer in layers.items()}
    given = {(name, tuple(factor.shape)) for name, factor in factors.items() if factor.float().isfinite().all()}
    if wrong := sorted({name for name, _ in needed ^ given}):
        what = f"The run's calibration does not fit the adapters of {shorten(wrong)}."
        raise RunError(
            what, where="core.safetensors", advice="use the run's own file, and the model that it began with"
        )
    for name, layer in layers.items():
        if layer.weight.is_meta:  # with vLLM, a replica has dropped all that is frozen
            layer.weight = nn.Parameter(torch.empty_like(layer.weight, device="cpu"), layer.weight.requires_grad)
        part, start = own_part(layer.weight)
        part.copy_(factors[name].flatten()[start : start + len(part)])
