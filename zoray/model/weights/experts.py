"""`quantization` of the experts that transformers fuses into one tensor, while they load."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.model.forward.experts import Format, pack_experts
from zoray.model.weights.bnb import four_bit_type, quantization_arguments
from zoray.model.weights.hub_kernels import format_of
from zoray.model.weights.target_names import default_of_peft, fused_experts, matches
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.trainables import TrainableLora
from zoray.schema.traits import Trait
from zoray.shards.arrival import on_arrival, reserving_nothing, was_read

_ADAPTED = (
    "the experts are not quantized, because trainable.lora.target_modules gives them adapters; all-linear would not"
)


def _may_quantize(config: ModelKeys) -> bool:
    return config.quantization is not None and Trait.PLAIN_EXPERTS not in config.traits


def experts_to_quantize(config: ModelKeys, model: nn.Module) -> dict[str, Format]:
    """Return the format of each tensor of experts that the run quantizes, by name. `model` is its `meta_model`."""
    return _formats(config, model) if _may_quantize(config) and not adapts_experts(config, model) else {}


@contextmanager
def quantizing(config: ModelKeys, make_meta_model: Callable[[], Any]) -> Iterator[tuple[dict[str, Any], list[str]]]:
    """Yield the arguments with which `from_pretrained` quantizes all that the run asks for, and notes for the user."""
    arguments = quantization_arguments(config, config.device)
    model = make_meta_model() if _may_quantize(config) else None
    if model is None or not _formats(config, model):
        yield arguments, []
    elif adapts_experts(config, model):
        yield arguments, [_ADAPTED]
    else:
        if has_only_experts_quantized(model):
            del arguments["quantization_config"]
        # Experts are packed before they move to their place, and a GPU must not reserve memory for unpacked ones.
        with reserving_nothing(), on_arrival(partial(_pack, _kind(config)), is_first=True):
            yield arguments, []


def has_only_experts_quantized(model: Any) -> bool:
    """Return whether a `meta_model` is of an MXFP4 checkpoint. transformers reads one only without bitsandbytes."""
    return format_of(model.config) == "mxfp4"


def _formats(config: ModelKeys, model: nn.Module) -> dict[str, Format]:
    return {
        f"{path}.{name}": Format(_kind(config), tuple(parameter.shape), getattr(torch, config.dtype))
        for path, module in model.named_modules()
        for name, parameter in module.named_parameters(recurse=False)
        if _holds_experts(module, parameter)
    }


def adapts_experts(config: ModelKeys, model: nn.Module) -> bool:
    """Return whether experts get adapters. `peft` adds those to the tensor itself, so it cannot be packed."""
    if not isinstance(config.trainable, TrainableLora):
        return False
    return bool(matches(config.trainable.lora.target_modules or default_of_peft(model), fused_experts(model)))


def _pack(kind: str, module: nn.Module, name: str, parameter: nn.Parameter) -> nn.Parameter | None:
    if not (was_read(parameter) and _holds_experts(module, parameter)):
        return None
    packed = pack_experts(module, name, parameter, kind)
    vars(packed).update(vars(parameter))
    return packed


def _holds_experts(module: nn.Module, parameter: nn.Parameter) -> bool:
    """Return whether a parameter has a matrix for each expert. Remote code may read one from outside its module."""
    owner = type(module)
    is_experts = owner.__module__.startswith("transformers.") and owner.__name__.endswith("Experts")
    return is_experts and parameter.dim() == 3 and parameter.is_floating_point()


def _kind(config: ModelKeys) -> str:
    return four_bit_type(config) or "int8"
