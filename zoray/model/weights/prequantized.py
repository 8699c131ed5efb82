"""Checkpoints that come quantized, and that transformers does not load ready to train."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.model.forward.packed_weights import formats_of
from zoray.model.weights.heads import output_layer
from zoray.model.weights.integer_loading import reading_integers
from zoray.model.weights.schemes import (
    BITSANDBYTES,
    COMPRESSED_TENSORS,
    INTEGERS,
    avoids_misreading,
    corrects_library,
    loaded_format,
    text_scheme,
)
from zoray.model.weights.source import weight_files
from zoray.model.weights.stored_tensors import Places, rewriting, stored_shape
from zoray.model.weights.tensor_check import WEIGHT_SCALE
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait
from zoray.shards.arrival import announce, on_arrival, was_read

_SKIPPED = {BITSANDBYTES: "llm_int8_skip_modules", COMPRESSED_TENSORS: "ignore"}
"""By format: the key of a scheme that lists the unquantized modules."""

_SCALES = (".weight.absmax", ".SCB", ".weight_scale")
"""Endings of the tensors that only a quantized layer has."""


@contextmanager
def reading_format(config: ModelKeys, settings: Any) -> Iterator[None]:
    """Give `from_pretrained` what it needs for the checkpoint's format during the block."""
    kind = loaded_format(config)
    if kind == COMPRESSED_TENSORS and torch.distributed.is_available() and torch.distributed.is_initialized():
        from compressed_tensors.offload import as_single_threaded

        # It would divide the layers among the shards, and broadcast tensors that have no values yet.
        with as_single_threaded():
            yield
    elif kind == INTEGERS:
        with reading_integers(config, settings):
            yield
    elif kind == "fp8":
        with (
            rewriting(partial(_divide_blocks, config)),
            rewriting(_rename_fp8_scales),
            on_arrival(partial(_convert, config), is_first=True),
        ):
            yield
    elif kind == "mxfp8":
        with rewriting(partial(_divide_blocks, config)):
            yield
    else:
        yield


def _rename_fp8_scales(places: Places, tensors: dict[str, Any]) -> None:
    """Give AutoFP8's scales the name under which transformers applies them. Activations are not rounded."""
    for name in [name for name in tensors if places.find(name)[0] is None]:
        if name.endswith(".weight_scale"):
            tensors[f"{name}_inv"] = tensors.pop(name)
        elif name.endswith(".input_scale"):
            del tensors[name]


def _divide_blocks(config: ModelKeys, places: Places, tensors: dict[str, Any]) -> None:
    """Give FP8 matrices with a smaller last block the scales of equal blocks, which transformers assumes.

    For example, 960 columns in blocks of 128 have 8 scales. They get 15, for blocks of 64.
    """
    blocks = text_scheme(config).get("weight_block_size") or (128, 128)
    divided: dict[str, torch.Tensor] = {}
    for name in filter(WEIGHT_SCALE.search, tensors):
        weight = f"{name.rpartition('.')[0]}.weight"
        if weight not in tensors or places.find(name)[0] != places.find(weight)[0]:
            continue
        shape = stored_shape(tensors[weight])[-2:]
        grid = tuple(math.ceil(size / block) for size, block in zip(shape, blocks, strict=False))
        if len(shape) < 2 or stored_shape(tensors[name])[-2:] != grid:
            continue  # one scale for a matrix or a row, or experts in FP4
        for dim in (-2, -1):
            if grid[dim] > 1 and shape[dim] % blocks[dim]:
                starts = torch.arange(0, shape[dim], math.gcd(shape[dim], blocks[dim]))
                scales = divided.get(name, tensors[name])[...]
                scales = scales.float() if scales.is_floating_point() else scales  # torch cannot index all of float8
                divided[name] = scales.index_select(dim, starts // blocks[dim])
    if divided and avoids_misreading(config, f"{min(divided)} is applied to blocks of another size than {blocks}"):
        tensors.update(divided)


def _convert(config: ModelKeys, module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    """Give an unquantized weight the run's dtype. transformers leaves it that of its file."""
    is_wide = parameter.dtype == torch.float32 and corrects_library(config)
    if name == "weight" and was_read(parameter) and (is_wide or parameter.dtype in (torch.bfloat16, torch.float16)):
        parameter.data = parameter.data.to(getattr(torch, config.dtype))


def is_finished_matrix(layer: nn.Module, name: str, parameter: nn.Parameter) -> bool:
    """Return whether a parameter that has just been read is a matrix that loading will not touch again."""
    awaits_unpacking = getattr(layer, "quantization_status", None) == "compressed"
    return was_read(parameter) and (parameter.dim() > 1 or name in formats_of(layer)) and not awaits_unpacking


def stored_dtypes(config: ModelKeys) -> dict[str, torch.dtype]:
    """Return the dtype of each tensor in the checkpoint's files."""
    from transformers.modeling_utils import load_state_dict

    files = (load_state_dict(str(file), map_location="meta") for file in weight_files(config))
    return {name: tensor.dtype for tensors in files for name, tensor in tensors.items()}


def fit_scheme(
    config: ModelKeys, settings: Any, make_meta_model: Callable[[], Any], replaces_head: bool
) -> dict[str, Any]:
    """Return a checkpoint's scheme. It is changed, also in `settings`, to fit the stored tensors and a new head."""
    scheme = dict(getattr(settings, "quantization_config", None) or {})
    skipped = _SKIPPED.get(scheme.get("quant_method", ""))
    if not skipped:
        return scheme
    plain: list[str] = []
    if corrects_library(config):
        # Early versions of compressed-tensors did not update the status when they compressed.
        if scheme.get("quantization_status") == "frozen" and _has_codes(config):
            scheme["quantization_status"] = "compressed"
        if scheme.get(skipped):
            plain += _plain_layers(config, make_meta_model())
    if config.task.architecture == "classifier":
        plain += _plain_heads(config, make_meta_model(), replaces_head)
    if plain or config.task.architecture == "classifier":
        scheme[skipped] = list(dict.fromkeys([*(scheme.get(skipped) or ()), *plain]))
    settings.quantization_config = dict(scheme)
    return scheme


def _has_codes(config: ModelKeys) -> bool:
    """Return whether a checkpoint of compressed-tensors has quantized weights, and not only scales for them."""
    stored = stored_dtypes(config).items()
    return any(name.endswith("_packed") or (name.endswith(".weight") and dtype.itemsize == 1) for name, dtype in stored)


def _plain_layers(config: ModelKeys, model: Any) -> list[str]:
    """Return the linear layers that are stored unquantized. A scheme may have names that transformers has changed."""
    stored = stored_dtypes(config)
    places = Places(model)
    scaled = [name.removesuffix(ending) for name in stored for ending in _SCALES if name.endswith(ending)]
    quantized = {places.find(f"{layer}.weight")[0] for layer in scaled}
    weights = {places.find(name)[0] for name, dtype in stored.items() if dtype.itemsize > 1} - quantized
    weights |= {name for name, source in model.all_tied_weights_keys.items() if source in weights} - quantized
    layers = [name for name, layer in model.named_modules() if isinstance(layer, nn.Linear)]
    return [name for name in layers if f"{name}.weight" in weights]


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
    # The format's layers are frozen and slow, and no gradient passes those that round their inputs.
    if Trait.STORED_FORMAT not in config.traits:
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
