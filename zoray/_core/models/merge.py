"""Adds an adapter to the weights of its base model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from zoray._core.models.bnb import dequantize, quantized_layers
from zoray._core.models.peft import literal_names
from zoray._core.models.quiet import quiet


def merge_lora(model: Any) -> Any:
    """Return a `PeftModel` as a plain model, with the adapter merged into its weights."""
    import peft

    if not quantized_layers(model):
        return _merge(model)
    weights = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    settings = model.peft_config["default"]
    return merge_adapter(model.unload(), settings, weights)


def merge_adapter(model: Any, settings: Any, weights: Mapping[str, torch.Tensor]) -> Any:
    """Return the model with a LoRA adapter added to its weights, on the CPU.

    A quantized model is dequantized first: rounding the sums to 4 or 8 bits would lose most of the adapter.

    Args:
        settings, weights: are the adapter's `peft.LoraConfig` and its state dict.
    """
    import peft

    with quiet(), literal_names(model):
        dequantize(model)
        wrapped = peft.get_peft_model(model.cpu(), settings)
        peft.set_peft_model_state_dict(wrapped, dict(weights))
    return _merge(wrapped)


def _merge(wrapped: Any) -> Any:
    _untie_if_adapted(wrapped.get_base_model())
    with quiet():
        return wrapped.cpu().merge_and_unload()


def _untie_if_adapted(model: Any) -> None:
    """Untie the weights if a tied one is adapted, because the adapter acts on one of its modules only."""
    owners_by_address: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            owners_by_address.setdefault(parameter.data_ptr(), []).append((module, name))
    tied = [owner for owners in owners_by_address.values() if len(owners) > 1 for owner in owners]
    adapted = {module.get_base_layer() for module in model.modules() if hasattr(module, "lora_A")}
    if not any(module in adapted for module, _ in tied):
        return
    for module, name in tied:
        setattr(module, name, nn.Parameter(getattr(module, name).detach().clone(), requires_grad=False))
    for settings in (model.config, model.config.get_text_config()):
        settings.tie_word_embeddings = False
