"""The base model without its weights: made from config.json, with zeros that take no memory in their place."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import nn

from zoray.model.weights.bnb import quantization_arguments, quantized_layers
from zoray.model.weights.bucket import restore_name
from zoray.model.weights.checkpoint import Checkpoint, meta_model
from zoray.model.weights.heads import default_names
from zoray.model.weights.hub_kernels import no_downloads
from zoray.model.weights.initial import initialize_head
from zoray.model.weights.source import read_config
from zoray.schema.replica_keys import ModelKeys

_LANGUAGE_MODELS = ("ForCausalLM", "ForMaskedLM", "LMHeadModel")


def has_new_head(config: ModelKeys) -> bool:
    """Return whether the checkpoint is that of a language model, and so has no weights of a classifier's head."""
    architectures = read_config(config).get("architectures")
    return bool(architectures and all(name.endswith(_LANGUAGE_MODELS) for name in architectures))


def load_placeholders(
    config: ModelKeys, *, num_labels: int | None = None, id2label: Mapping[int, str] | None = None
) -> Checkpoint:
    """Return the modules that `load_checkpoint` would. Only a classifier's head has values, those of a new one."""
    model: Any = meta_model(config)
    new: list[str] = []
    if config.task.architecture == "classifier":
        numbered = dict(enumerate(default_names(num_labels or model.config.num_labels)))
        model.config.id2label = dict(id2label) if id2label else numbered
        with no_downloads(), torch.device("meta"):
            model = type(model)(model.config)
        new = [name for name, _ in model.named_parameters() if not name.startswith(f"{model.base_model_prefix}.")]
    if config.quantization:
        _quantize(model, config)
    _fill(model, new, getattr(torch, config.dtype))
    initialize_head(model, new, config.seed)
    restore_name(model, config.model)
    return Checkpoint(model, sorted(new), [])


def _quantize(model: Any, config: ModelKeys) -> None:
    """Put in the layers of bitsandbytes. They decide which layers get an adapter, and in which dtype."""
    from transformers.quantizers.auto import AutoHfQuantizer

    settings = quantization_arguments(config, "cpu")["quantization_config"]
    quantizer = AutoHfQuantizer.from_config(settings, pre_quantized=False)
    quantizer.preprocess_model(model, device_map={"": "cpu"})
    quantizer.postprocess_model(model)


def _fill(model: nn.Module, new: Collection[str], dtype: torch.dtype) -> None:
    """Replace each parameter by zeros on the CPU. Only the `new` ones take memory. Tied ones stay tied."""
    quantized = {layer.weight for layer in quantized_layers(model).values()}
    replacements: dict[nn.Parameter, nn.Parameter] = {}
    for name, parameter in model.named_parameters():
        if parameter in quantized:
            packed = type(parameter)(torch.zeros((), dtype=torch.int8).expand(parameter.shape), requires_grad=False)
            vars(packed).update(vars(parameter), bnb_quantized=True)
            replacements[parameter] = packed
        else:
            zeros = torch.zeros((), dtype=dtype if parameter.is_floating_point() else parameter.dtype)
            zeros = zeros.expand(parameter.shape)
            replacements[parameter] = nn.Parameter(zeros.clone() if name in new else zeros, parameter.requires_grad)
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            module.register_parameter(name, replacements[parameter])
