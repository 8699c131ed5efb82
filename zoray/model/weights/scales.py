"""A model whose scales are trained stays in 4 bits, from its checkpoint to its export."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import nn

from zoray.errors import ModelError, shorten
from zoray.model.forward.scaled import CHANGE, CODES_PER_ENTRY, ScaledForward, changed, scaled_forwards
from zoray.model.weights.bnb import quantized_layers
from zoray.model.weights.bnb_cpu import BLOCK
from zoray.model.weights.prequantized import stored_dtypes
from zoray.model.weights.scale_formats import Bitsandbytes, CompressedTensors, DoubleQuantized
from zoray.model.weights.schemes import COMPRESSED_TENSORS, config_groups, integer_scheme, is_reordered, stored_scheme
from zoray.schema.replica_keys import ModelKeys

FORMATS_WITH_SCALES = (
    "Name an unquantized model and add `quantization: {bits: 4}`, or name one in 4 bits of bitsandbytes or "
    "compressed-tensors (W4A16)."
)

_SCHEME = "zoray_quantization_config"
"""Name of the model's attribute with the scheme that it was loaded with. The libraries' classes drop some keys."""


def stays_packed(config: ModelKeys) -> bool:
    """Return whether the run trains scales, and this model has such. A teacher may have none."""
    return config.trainable_rule.trains_scales and not why_no_scales(config)


def require_scales(config: ModelKeys) -> None:
    """Raise ModelError if the run trains scales, and config.json shows that its model has none to train."""
    if config.trainable_rule.trains_scales and (fault := why_no_scales(config)):
        what = f"`trainable: scales` trains the scales of 4-bit weights, and {config.model} {fault}."
        advice = FORMATS_WITH_SCALES + (
            " Or set trainable to lora and optimizer to adamw." if integer_scheme(config) else ""
        )
        raise ModelError(what, where="trainable", advice=advice)


def why_no_scales(config: ModelKeys) -> str | None:
    """Return what the model is, if its format has no scales that can be trained."""
    scheme = stored_scheme(config)
    if not scheme:
        return None if config.quantization else "is not quantized"
    if scheme.get("load_in_4bit"):
        return None
    if scheme.get("load_in_8bit"):
        return "has 8 bits"
    if scheme.get("quant_method") != COMPRESSED_TENSORS:
        return f"is in {scheme.get('quant_method')}"
    if scheme.get("quantization_status") not in ("compressed", "frozen"):
        return "is not stored compressed"
    sparse = (scheme.get("sparsity_config") or {}).get("format", "dense") != "dense"
    if sparse or scheme.get("transform_config") or scheme.get("kv_cache_scheme"):
        return "has sparse storage, transforms or a quantized KV cache"
    return next(filter(None, (_fault_of_group(group, scheme) for group in config_groups(scheme))), None)


def _fault_of_group(group: Mapping[str, Any], scheme: Mapping[str, Any]) -> str | None:
    weights = group.get("weights") or {}
    kind = group.get("format") or scheme.get("format")
    if kind != "pack-quantized" or weights.get("num_bits") != 4:
        return f"has {kind} weights of {weights.get('num_bits', 'unknown')} bits"
    if group.get("input_activations") or group.get("output_activations"):
        return "has quantized activations"
    if weights.get("strategy") not in ("group", "channel"):
        return f"has scales by {weights.get('strategy')}"
    if is_reordered(group):
        return "has reordered groups (actorder)"
    return None


def block_size(config: ModelKeys) -> int | None:
    """Return the least number of weights that share a scale, or None if a whole row does."""
    groups = config_groups(stored_scheme(config))
    sizes: list[int] = [(group.get("weights") or {}).get("group_size") or 0 for group in groups]
    return min((size for size in sizes if size > 0), default=None) if groups else BLOCK


# Loading


def keep_packed(model: Any, config: ModelKeys, scheme: Mapping[str, Any], new: Collection[str]) -> None:
    """Give each quantized layer of a loaded model a `ScaledForward`.

    Args:
        scheme: What `fit_scheme` has returned.
        new: Names of the parameters that the checkpoint did not have.

    Raises:
        ModelError: A layer does not suit it.
    """
    setattr(model, _SCHEME, scheme)
    packed = {name: module for name, module in model.named_modules() if "weight_packed" in module._parameters}
    layers: dict[str, Any] = packed or quantized_layers(model)
    owners_of_new = {name.rpartition(".")[0] for name in new}
    faults = {
        "are quantized, and the checkpoint has no weights for them": layers.keys() & owners_of_new,
        f"are no linear layers with a multiple of {CODES_PER_ENTRY} inputs": {
            name for name, layer in layers.items() if getattr(layer, "in_features", 1) % CODES_PER_ENTRY
        },
    }
    for fault, names in faults.items():
        if names:
            what = f"The scales of {config.model} cannot be trained: {shorten(sorted(names))} {fault}."
            advice = "Name the original model, or set trainable to lora and optimizer to adamw."
            raise ModelError(what, where="model", advice=advice)
    if packed:
        model.hf_quantizer.compressor.remove_decompression_hook(model)  # it would unpack all in the first forward
    dtype = _file_dtype(config, "weight_scale") if packed else torch.float32
    for layer in layers.values():
        forward: ScaledForward
        if packed:
            forward = CompressedTensors(layer, dtype)
        else:
            forward = DoubleQuantized(layer) if layer.weight.quant_state.nested else Bitsandbytes(layer)
        forward.install()


def _file_dtype(config: ModelKeys, ending: str) -> torch.dtype:
    """Return the dtype for an export's tensors whose names end so: the checkpoint's if it is smaller than the run's."""
    own: torch.dtype = getattr(torch, config.dtype)
    stored = stored_dtypes(config)
    dtypes = [dtype for name, dtype in stored.items() if name.endswith(ending) and dtype.is_floating_point]
    usual = statistics.mode(dtypes or [own])
    return usual if usual.itemsize < own.itemsize else own


# Export


def store_scales(model: Any) -> None:
    """Put the trained scales into the layers' own tensors, and give the model the scheme of its checkpoint."""
    for forward in scaled_forwards(model).values():
        change = forward.layer._parameters.pop(CHANGE, None)
        if change is not None:
            forward.store(changed(forward.base(change.device), change.detach()))
    if scheme := getattr(model, _SCHEME):
        model.config.quantization_config = scheme


def use_checkpoint_dtype(model: Any, config: ModelKeys) -> None:
    """Give a run in float32 the 16 bits of its checkpoint again, where that changes no value.

    A trained head needs all its bits, and transformers cannot run it beside embeddings of another dtype.
    """
    dtype = _file_dtype(config, "weight")
    if dtype == model.dtype or any(parameter.requires_grad for parameter in model.parameters()):
        return
    of_scales = _file_dtype(config, "weight_scale")
    for name, parameter in model.named_parameters():
        if type(parameter) is nn.Parameter and parameter.dtype == torch.float32:
            narrow = parameter.data.to(of_scales if name.endswith("weight_scale") else dtype)
            if torch.equal(narrow, parameter.data):
                parameter.data = narrow
    for settings in filter(None, (getattr(model.config, name) for name in model.config.sub_configs)):
        settings.dtype = dtype
    if not getattr(model, _SCHEME):  # the run has quantized it
        model.config.quantization_config.bnb_4bit_compute_dtype = dtype
        for forward in scaled_forwards(model).values():
            forward.layer.weight.quant_state.dtype = dtype
