"""Makes `peft` adapt exactly the modules that a configuration names, and merges its adapters into a model's weights.

In many mixtures of experts, `peft` takes every `gate_proj`, `up_proj` and `down_proj` for the routed experts, even by
its full name. Without an error, the routed experts would get adapters, and before `peft` 0.22, dense layers and shared
experts would lose theirs.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch import nn

from zoray.model.weights.bnb import dequantize, quantized_layers
from zoray.model.weights.quiet import quiet

FUSED_EXPERTS = {"gate_up_proj": ("gate_proj", "up_proj", "w1", "w3"), "down_proj": ("w2",)}
"""The tensors in which transformers holds all experts of a block, and the names that checkpoints have for them."""

_LEAST_KEPT = 0.95
"""Share of an adapter's update that a merge in 16 bits must keep. Otherwise the model is widened to float32."""

_SAMPLED_WEIGHTS = 1 << 18
"""Number of a layer's weights from which that share is estimated."""


def _convert(settings: Any, model: Any) -> None:
    """Change the targets of a `peft.LoraConfig` as `peft` does for a model."""
    from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

    convert_peft_config_for_transformers(settings, model, None)


def misread_names(model: Any) -> set[str]:
    """Return the last parts of module names that `peft` takes for the routed experts of this model."""
    import peft

    names = {name for fused, parts in FUSED_EXPERTS.items() for name in (fused, *parts)}
    trial = peft.LoraConfig(target_modules=sorted(names))
    without_layers: Any = nn.Module()  # so that all versions of peft give the same answer
    without_layers.config = model.config
    _convert(trial, without_layers)
    return names - set(trial.target_modules or ())


def keep_misreading(model: Any, settings: Any) -> None:
    """Let the `misread_names` of a `peft.LoraConfig` stand for the routed experts alone, as before `peft` 0.22."""
    if settings.target_modules and (endings := misread_names(model)):
        _convert(settings, model)
        settings.target_modules = {name for name in settings.target_modules if name.rpartition(".")[2] not in endings}


@contextmanager
def literal_names(model: Any) -> Iterator[None]:
    """Let `peft` take names as they are during the block. It goes by the model's type, which is hidden."""
    model_type = model.config.model_type
    if misread_names(model):
        model.config.model_type = "custom"
    try:
        with _without_unused_bitsandbytes():
            yield
    finally:
        model.config.model_type = model_type


def _without_unused_bitsandbytes() -> AbstractContextManager[object]:
    """Keep `peft` from importing it only to look for its layers. With torch's compiler, that takes over a second."""
    stack = ExitStack()
    if "bitsandbytes" not in sys.modules:
        for module in filter(None, map(sys.modules.get, ("peft.tuners.lora.model", "peft.utils.quantization_utils"))):
            for name in vars(module).keys() & {"is_bnb_available", "is_bnb_4bit_available"}:
                stack.enter_context(patch.object(module, name, bool))
    return stack


def loadable_settings(model: Any, settings: Any) -> Any:
    """Return a `peft.LoraConfig` with which plain `peft` adapts what `settings` adapts under `literal_names`.

    It names the weights of misread modules in their place. The adapter's tensors are the same either way.
    """
    loadable = copy.copy(settings)
    if isinstance(settings.target_modules, str):
        return loadable
    endings = misread_names(model)
    misread = {name for name in settings.target_modules if name.rpartition(".")[2] in endings}
    if misread:
        loadable.target_modules = set(settings.target_modules) - misread
        loadable.target_parameters = sorted([*(settings.target_parameters or ()), *(f"{n}.weight" for n in misread)])
    return loadable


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
        settings, weights: The adapter's `peft.LoraConfig` and its state dict.
    """
    import peft

    with quiet(), literal_names(model):
        dequantize(model)
        wrapped = peft.get_peft_model(model.cpu(), settings)
        peft.set_peft_model_state_dict(wrapped, dict(weights))
    return _merge(wrapped)


def _merge(wrapped: Any) -> Any:
    _untie_if_adapted(wrapped.get_base_model())
    if _kept_share(wrapped.cpu()) < _LEAST_KEPT:
        _widen(wrapped)
    with quiet():
        model = wrapped.merge_and_unload()
    # With `Trait.LIBRARY_READING`, transformers may have loaded an adapter too, and would now save only that.
    if getattr(model, "_hf_peft_config_loaded", False):
        model._hf_peft_config_loaded = False
        model._weight_conversions = None  # they are the adapter's
    return model


@torch.no_grad()
def _kept_share(model: nn.Module) -> float:
    """Return the projection of the merged change onto the adapter's update, as a share of that update.

    A weight stays as it is if its change is below half a unit of its last place: in bfloat16, 0.2 to 0.4 % of it.
    """
    from peft.tuners.lora import LoraLayer

    kept = 0.0
    whole = 0.0
    layers: list[Any] = [layer for layer in model.modules() if isinstance(layer, LoraLayer)]
    for layer in layers:
        weight = layer.get_param() if hasattr(layer, "get_param") else getattr(layer.get_base_layer(), "weight", None)
        if weight is None or not _has_16_bits(weight):
            continue
        stride = weight.numel() // _SAMPLED_WEIGHTS | 1  # odd, so that it meets all columns
        before = weight.flatten()[::stride].float()
        update = layer.get_delta_weight("default").flatten()[::stride].float()
        kept += float(((before + update).to(weight.dtype).float() - before) @ update)
        whole += float(update @ update)
    return kept / whole if whole else 1.0


def _widen(model: nn.Module) -> None:
    """Convert the 16-bit weights to float32 tensor by tensor, so that `weights_in_files` sees each."""
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if _has_16_bits(parameter):
                parameter.data = parameter.data.float()
                module.register_parameter(name, parameter)
        for name, buffer in list(module.named_buffers(recurse=False)):
            if _has_16_bits(buffer):
                setattr(module, name, buffer.float())


def _has_16_bits(tensor: torch.Tensor) -> bool:
    return tensor.dtype in (torch.bfloat16, torch.float16)


def _untie_if_adapted(model: Any) -> None:
    """Untie the weights if a tied one is adapted, because the adapter acts on one of its modules only."""
    owners_by_address: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            owners_by_address.setdefault(parameter.data_ptr(), []).append((module, name))
    tied = [owner for owners in owners_by_address.values() if len(owners) > 1 for owner in owners]
    adapted = {module.get_base_layer() for module in model.modules() if hasattr(module, "lora_A")}
    adapted |= {module.original_module for module in model.modules() if "original_module" in module._modules}
    if not any(module in adapted for module, _ in tied):
        return
    for module, name in tied:
        setattr(module, name, nn.Parameter(getattr(module, name).detach().clone(), requires_grad=False))
    for settings in (model.config, model.config.get_text_config()):
        settings.tie_word_embeddings = False
