"""Checkpoints that come in bitsandbytes or compressed-tensors, and that transformers does not load ready to train."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from zoray._core.lookup.versions import versioned
from zoray._core.models.heads import output_layer
from zoray._core.models.source import read_config, weight_files
from zoray._core.schema.replica_keys import ModelKeys

COMPRESSED_TENSORS = "compressed-tensors"

_SKIPPED = {"bitsandbytes": "llm_int8_skip_modules", COMPRESSED_TENSORS: "ignore"}
"""By format: the key of a scheme that lists the unquantized modules."""

_SCALES = (".weight.absmax", ".SCB", ".weight_scale")
"""Endings of the tensors that only a quantized layer has."""


def stored_scheme(config: ModelKeys) -> dict[str, Any]:
    """Return the checkpoint's `quantization_config`, or empty if it is not quantized."""
    return dict(read_config(config).get("quantization_config") or {})


def stored_dtypes(config: ModelKeys) -> dict[str, torch.dtype]:
    """Return the dtype of each tensor in the checkpoint's files."""
    from transformers.modeling_utils import load_state_dict

    files = (load_state_dict(str(file), map_location="meta") for file in weight_files(config))
    return {name: tensor.dtype for tensors in files for name, tensor in tensors.items()}


def fit_scheme(
    config: ModelKeys, settings: Any, make_meta_model: Callable[[], Any], replaces_head: bool
) -> dict[str, Any]:
    """Return a checkpoint's scheme. It is changed, also in `settings`, so that a new head stays unquantized."""
    scheme = dict(getattr(settings, "quantization_config", None) or {})
    skipped = _SKIPPED.get(scheme.get("quant_method", ""))
    if skipped and config.task.architecture == "classifier":
        heads = _plain_heads(config, make_meta_model(), replaces_head)
        scheme[skipped] = list(dict.fromkeys([*(scheme.get(skipped) or ()), *heads]))
        settings.quantization_config = dict(scheme)
    return scheme


def _plain_heads(config: ModelKeys, model: Any, replaces_head: bool) -> list[str]:
    """Return the linear layers of a classifier's head and pooler that are new, or unquantized in the checkpoint."""
    backbone = f"{model.base_model_prefix}."
    replaced = output_layer(model, model.config.num_labels) if replaces_head else None
    stored = {name.removeprefix(backbone) for name in stored_dtypes(config)}
    heads: list[str] = []
    for name, layer in model.named_modules():
        if isinstance(layer, nn.Linear) and (not name.startswith(backbone) or ".pooler." in name):
            is_quantized = any(name.removeprefix(backbone) + ending in stored for ending in _SCALES)
            if layer is replaced or not is_quantized:
                heads.append(name)
    return heads


def unpack(model: Any, config: ModelKeys) -> None:
    """Dequantize a model in compressed-tensors. The library waits for its first forward, and `peft` needs weights.

    `dequantize` of transformers would read all layers by the scheme of the first.
    """
    if handle := getattr(model, "ct_decompress_hook", None):
        handle.hooks_dict_ref()[handle.id](model, ())
        _train_as_plain(model, config)


@versioned("config.model_rules", rules_3="_quantized:keep_format")
def _train_as_plain(model: Any, config: ModelKeys) -> None:
    """Drop the format: its layers are frozen and slow, and no gradient passes those that round their inputs."""
    drop_format(model)


def drop_format(model: Any) -> None:
    """Make a plain model of one that `unpack` has dequantized. One with a quantized KV cache stays as it is."""
    quantizer = getattr(model, "hf_quantizer", None)
    scheme = getattr(getattr(quantizer, "compressor", None), "quantization_config", None)
    if quantizer is None or scheme is None or scheme.quantization_status != "decompressed" or scheme.kv_cache_scheme:
        return
    from compressed_tensors.quantization import QuantizationMetadata

    for layer in model.modules():
        if "quantization_scheme" in vars(layer):
            QuantizationMetadata.clear_quantization(layer)
            vars(layer).pop("forward", None)
            layer.requires_grad_(True)
    quantizer.remove_quantization_config(model)
