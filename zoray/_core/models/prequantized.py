"""Checkpoints that come quantized, and that transformers does not load ready to train."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray._core.lookup.versions import versioned
from zoray._core.memory.arrival import announce, on_arrival, was_read
from zoray._core.models.heads import output_layer
from zoray._core.models.source import read_config, weight_files
from zoray._core.schema.replica_keys import ModelKeys

BITSANDBYTES = "bitsandbytes"
COMPRESSED_TENSORS = "compressed-tensors"

_SKIPPED = {BITSANDBYTES: "llm_int8_skip_modules", COMPRESSED_TENSORS: "ignore"}
"""By format: the key of a scheme that lists the unquantized modules."""

_SCALES = (".weight.absmax", ".SCB", ".weight_scale")
"""Endings of the tensors that only a quantized layer has."""


def stored_scheme(config: ModelKeys) -> dict[str, Any]:
    """Return the checkpoint's `quantization_config`, or empty if it is not quantized."""
    return dict(read_config(config).get("quantization_config") or {})


def loaded_format(config: ModelKeys) -> str | None:
    """Return the quantized format in which transformers loads the model: the run's, or else the checkpoint's."""
    if config.quantization:
        return BITSANDBYTES
    scheme = stored_scheme(config) or (read_config(config).get("text_config") or {}).get("quantization_config") or {}
    # Early checkpoints of bitsandbytes name no method.
    return BITSANDBYTES if scheme.get("load_in_4bit") or scheme.get("load_in_8bit") else scheme.get("quant_method")


@contextmanager
def reading_format(config: ModelKeys) -> Iterator[None]:
    """Give `from_pretrained` what it needs for the checkpoint's format during the block."""
    kind = loaded_format(config)
    if kind == COMPRESSED_TENSORS and torch.distributed.is_available() and torch.distributed.is_initialized():
        from compressed_tensors.offload import as_single_threaded

        # It would divide the layers among the shards, and broadcast tensors that have no values yet.
        with as_single_threaded():
            yield
    elif kind == "fp8":
        with on_arrival(partial(_convert, getattr(torch, config.dtype)), is_first=True):
            yield
    else:
        yield


def _convert(dtype: torch.dtype, module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    """Give an unquantized weight the run's dtype. transformers leaves it the 16 bits of its file."""
    if name == "weight" and was_read(parameter) and parameter.dtype in (torch.bfloat16, torch.float16):
        parameter.data = parameter.data.to(dtype)


def is_dequantized(layer: nn.Module, name: str, parameter: nn.Parameter) -> bool:
    """Return whether a parameter that has just been read is a matrix that loading will not touch again."""
    is_packed = getattr(layer, "quantization_status", None) == "compressed"
    return was_read(parameter) and parameter.dim() > 1 and not is_packed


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

    Each weight goes to its place before the next is made. Until then a layer is only mapped from its file.
    `dequantize` of transformers would read all layers by the scheme of the first, and the library's
    `decompress_model` would bind every module to the device on which it is now.
    """
    if not hasattr(model, "ct_decompress_hook"):
        return
    from compressed_tensors.compressors import decompress_module
    from compressed_tensors.quantization import QuantizationStatus

    compressor = model.hf_quantizer.compressor
    for layer in model.modules():
        if getattr(layer, "quantization_status", None) == QuantizationStatus.COMPRESSED:
            decompress_module(layer, compressor.force_compression_format)
            if "weight" in layer._parameters:
                announce(layer, "weight")
        if [*layer.parameters(recurse=False), *layer.buffers(recurse=False)]:
            # As `decompress_model` does. Shortcuts skip such modules, and a ledger records which ones its run takes.
            vars(layer).setdefault("forward", layer.forward)
    compressor.quantization_config.quantization_status = QuantizationStatus.DECOMPRESSED
    compressor.remove_decompression_hook(model)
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
