"""A replica that has a run's adapter, and no base weights. It replays commits, and cannot run the model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from zoray.model.replica import Replica
from zoray.model.weights.placeholders import has_new_head, load_placeholders
from zoray.model.weights.quiet import quiet
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.shards.base import WeightStore
from zoray.step.loading.load import attach_file
from zoray.step.recipe import make_recipe
from zoray.step.trainables import make_trainable
from zoray.step.trainables.head_start import needs_probe

_BYTES_PER_WEIGHT = 64
"""Memory of a GPU for each trained weight, with its moments and the temporaries of an update."""

_SPARE_BYTES = 1 << 30


class _AdapterReplica(Replica):
    has_base = False


def adapter_replica(config: RunConfig, labels: Mapping[str, Any], file: bytes) -> Replica | None:
    """Return the replica at step 0, on a GPU if there is one; or None if its first weights come from the checkpoint.

    It is made from config.json alone, so compare its layout and its digests with those that the run has recorded.

    Args:
        labels: The arguments `num_labels` and `id2label` of `load_model`.
        file: The run's core.safetensors.
    """
    keys = config.model_keys
    trainable = make_trainable(config)
    if not trainable.starts_from_seed or config.dtype == "auto" or Trait.LIBRARY_INITIALIZATION in config.traits:
        return None
    # A private run freezes the head's hidden layers. No digest then tells whether they are new or the checkpoint's.
    if keys.task.architecture == "classifier" and (config.privacy or not has_new_head(keys)):
        return None
    recipe = make_recipe(config)
    with torch.random.fork_rng(devices=[]), quiet():
        checkpoint = load_placeholders(keys, **labels)
        if needs_probe(config, checkpoint.model) and hasattr(checkpoint.model.base_model, "pooler"):
            return None  # a new pooler is frozen too
        model = trainable.select(checkpoint.model, checkpoint.new)
        recipe.estimator.narrow(model, checkpoint.new)
    model = attach_file(config, model, file)
    move_trained(model, _device(model))
    # The default store would give each placeholder memory of its own.
    optimizer = recipe.optimizer.make_state
    return _AdapterReplica(model, config.seed, memory=WeightStore, optimizer=optimizer, delay=config.delay)


def move_trained(model: nn.Module, device: str) -> None:
    """Move the trained parameters to a device, and no others."""
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.to(device)


def _device(model: nn.Module) -> str:
    if not torch.cuda.is_available():
        return "cpu"
    trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    return "cuda" if torch.cuda.mem_get_info()[0] > _SPARE_BYTES + _BYTES_PER_WEIGHT * trained else "cpu"
