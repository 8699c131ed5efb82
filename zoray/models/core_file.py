"""A run's core.safetensors: the bases of its cores, or the head core's scale. The first replica makes it."""

from __future__ import annotations

import gc
import math
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load, load_file, save
from torch import nn

from zoray.config import RunConfig, TrainableCore
from zoray.config.schema import CORE
from zoray.data.base import Task
from zoray.errors import ConfigError, ModelError, reason
from zoray.forward.rows import blocks_of
from zoray.models.bases import find_bases
from zoray.models.core import Core, measure
from zoray.models.layer_cores import add_cores, linear_shape
from zoray.models.load import load_model
from zoray.models.quantised import can_dequantise, load_quantised


def make_core_file(config: RunConfig, model: nn.Module, task: Task) -> bytes:
    """The scale of a core before the head, or the bases of cores in the layers. Empty if the run has neither.

    Raises:
        ZorayError: the model or the data cannot have a core, or `trainable.core.file` cannot be read.
    """
    if not isinstance(config.trainable, TrainableCore):
        return measure(model, task) if config.trainable == CORE else b""
    settings = config.trainable.core
    if settings.file is not None:
        try:
            return save(load_file(Path(settings.file).expanduser()))
        except (OSError, SafetensorError) as error:
            what, advice = f"The bases cannot be read: {reason(error)}.", "Name core.safetensors of another run."
            raise ConfigError(what, where="trainable.core.file", advice=advice) from error
    bases = find_bases(_load_for_bases(config, model) if config.in_vllm else model, task, settings, config.seed)
    gc.collect()
    torch.cuda.empty_cache()  # vLLM starts next, and needs the memory
    return save(dict(bases))


def with_core(config: RunConfig, model: nn.Module, file: bytes) -> nn.Module:
    """The model with the core that the file describes, if the run has one."""
    if isinstance(config.trainable, TrainableCore):
        add_cores(model, load(file))
    return Core(model, file) if config.trainable == CORE else model


def split_across_devices(model: nn.Module, devices: Sequence[str]) -> None:
    """Divide the blocks' linear layers and experts among devices, and move all else to the first device.

    A layer returns its output to the first device, so other code sees a model on one device.
    """
    from accelerate.hooks import AlignDevicesHook, add_hook_to_module

    @cache  # tied weights stay tied
    def moved(tensor: torch.Tensor, device: str) -> torch.Tensor:
        return nn.Parameter(tensor.to(device), False) if type(tensor) is nn.Parameter else tensor.to(device)

    blocks, device_map = blocks_of(model), dict[nn.Module, str]()
    for number, block in enumerate(blocks):
        for module in block.modules():
            if linear_shape(module) or type(module).__name__.endswith("Experts"):
                device_map |= dict.fromkeys(module.modules(), devices[number * len(devices) // len(blocks)])
    for module in model.modules():
        device = device_map.get(module, devices[0])
        for name, tensor in [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]:
            setattr(module, name, moved(tensor, device))
        if device != devices[0]:
            add_hook_to_module(module, AlignDevicesHook(torch.device(device), io_same_device=True))


def _load_for_bases(config: RunConfig, meta_model: Any) -> Any:
    """The model of a run with vLLM, on the devices that vLLM will use. The replica's own model has no weights."""
    config = config.model_copy(update={"task": config.task.model_copy(update={"engine": "transformers"})})
    scheme = getattr(meta_model.config, "quantization_config", None) or {}
    try:
        model: Any = load_quantised(config) if can_dequantise(scheme) else load_model(config)
        if hasattr(model, "set_experts_implementation"):
            model.set_experts_implementation("eager")  # on GPUs, generate would copy an expert's weights for each token
        split_across_devices(model, [f"cuda:{each}" for each in range(math.ceil(config.gpus_per_replica))] or ["cpu"])
        if model(torch.zeros(1, 1, dtype=torch.long, device=model.device)).logits.isnan().any():
            raise ModelError("Its output is NaN.")
    except Exception as error:
        what = f"To find the bases of a core, Zoray must run the model once without vLLM: {reason(error)}."
        advice = "Give trainable.core.file from a run on the unquantised model, or use trainable: {lora: {r: 1}}."
        raise ModelError(what, where="trainable", advice=advice) from error
    return model
