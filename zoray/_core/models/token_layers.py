"""Gives the embeddings and the head trained rows for some tokens, and turns those into weights or into an adapter."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from zoray._core.directions import shape_of
from zoray._core.forward.token_rows import TokenRows


def frozen_token_layers(model: Any) -> list[Any]:
    """Return the embeddings, the head and the layers tied to them, unless their matrix is trained or has an adapter."""
    ends = [
        layer for layer in (model.get_input_embeddings(), model.get_output_embeddings()) if hasattr(layer, "weight")
    ]
    frozen = {layer.weight for layer in ends if layer.weight.is_floating_point() and not layer.weight.requires_grad}
    frozen -= {layer.weight for layer in ends if hasattr(layer, "base_layer")}
    layers = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.Linear))
    return [layer for layer in layers if layer._parameters.get("weight") in frozen]


def add_token_rows(model: nn.Module, tokens: Sequence[int]) -> None:
    """Let the rows of these tokens be trained. Their changes start at 0."""
    adapter = next((module for module in model.modules() if hasattr(module, "lora_A")), None)
    changes: dict[nn.Parameter, nn.Parameter] = {}
    for layer in frozen_token_layers(model):
        rows, features = shape_of(layer.weight)
        own = [token for token in tokens if token < rows]  # a head may have fewer tokens than the embeddings
        if own:
            change = changes.setdefault(layer.weight, nn.Parameter(layer.weight.new_zeros(len(own), features)))
            layer.token_rows = TokenRows(layer, own, change, adapter)


def merge_token_rows(model: nn.Module) -> dict[nn.Module, list[int]]:
    """Add the trained rows to their matrices. Return the tokens of each layer that had any."""
    layers: list[Any] = [layer for layer in model.modules() if "token_rows" in layer._modules]
    for weight, rows in {layer.weight: layer.token_rows for layer in layers}.items():
        weight.data[rows.ids] += rows.change.weight.detach()
    tokens = {layer: layer.token_rows.tokens for layer in layers}
    for layer in layers:
        layer.token_rows.hook.remove()
        del layer.token_rows
    return tokens


def export_token_rows(model: Any, settings: Any) -> dict[str, torch.Tensor]:
    """Merge the trained rows of a `PeftModel`, name them in a `peft.LoraConfig`, and return the adapter's tensors."""
    base = model.get_base_model()
    tokens = merge_token_rows(base)
    embeddings = base.get_input_embeddings()
    # The trainable tokens of `peft` drop a head's bias, so an adapter must hold such a model's matrices whole.
    has_bias = any(getattr(layer, "bias", None) is not None for layer in tokens)
    tensors: dict[str, torch.Tensor] = {}
    for name, layer in base.named_modules():
        if layer not in tokens:
            continue
        prefix = f"base_model.model.{name}."
        if has_bias:
            settings.modules_to_save = [*(settings.modules_to_save or ()), name]
            tensors |= {key: tensor.clone() for key, tensor in layer.state_dict(prefix=prefix).items()}
        elif layer is embeddings or layer.weight is not embeddings.weight:  # `peft` ties the others itself
            settings.trainable_token_indices = {**(settings.trainable_token_indices or {}), name: tokens[layer]}
            tensors[f"{prefix}token_adapter.trainable_tokens_delta"] = layer.weight.detach()[tokens[layer]]
    return tensors
