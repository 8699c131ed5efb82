"""A run's core.safetensors: the bases of its cores, or the head core's scale. One replica makes it for all."""

from __future__ import annotations

import gc
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load, load_file, save
from torch import nn

from zoray.config import RunConfig, TrainableCore
from zoray.config.schema import CORE
from zoray.data.base import Task
from zoray.errors import ConfigError, ModelError, reason
from zoray.models.bases import find_bases
from zoray.models.core import Core, measure
from zoray.models.layer_cores import add_cores
from zoray.models.load import load_placed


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
    bases = find_bases(_with_weights(config) if config.in_vllm else model, task, settings, config.seed)
    gc.collect()
    torch.cuda.empty_cache()  # vLLM starts next, and needs the memory
    return save(dict(bases))


def with_core(config: RunConfig, model: nn.Module, file: bytes) -> nn.Module:
    """The model with the core that the file describes, if the run has one."""
    if isinstance(config.trainable, TrainableCore):
        add_cores(model, load(file))
    return Core(model, file) if config.trainable == CORE else model


def _with_weights(config: RunConfig) -> nn.Module:
    """The model of a run with vLLM, loaded by transformers."""
    task = config.task.model_copy(update={"engine": "transformers"})
    try:
        return load_placed(config.model_copy(update={"task": task}))[0]
    except (ModelError, torch.OutOfMemoryError) as error:
        what = f"To find the bases of a core, transformers must load the model once: {reason(error)}."
        advice = "Give trainable.core.file from a run on the unquantised model, or use trainable: {lora: {r: 1}}."
        raise ModelError(what, where="trainable", advice=advice) from error
