"""Initializes new weights, with the same bits on every machine.

The last bits of torch's random numbers depend on the device, and on a CPU on its vector instructions. The values here
are uniform, come from the raw stream of Philox, and depend on the seed and the parameter's name alone.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from zoray.model.weights.heads import is_classifier, output_layer
from zoray.model.weights.new_head import mark_as_new
from zoray.shards.base import is_partitioned, own_part, write_own_part
from zoray.spsa.directions import shape_of

_DEFAULT_STD = 0.02

_BOUND_PER_STD = math.sqrt(3)
"""A uniform distribution on (-b, b) has the standard deviation b / sqrt(3)."""


def initialize_head(model: Any, new: Collection[str], seed: int) -> None:
    """Fill the `new` matrices with the standard deviation that the model's config gives, and zero the `new` biases."""
    settings = model.config.get_text_config()
    std = getattr(settings, "initializer_range", None) or getattr(settings, "init_std", None) or _DEFAULT_STD
    head = output_layer(model, model.config.num_labels) if is_classifier(model) else None
    for name, parameter in model.named_parameters():
        if name not in new:
            continue
        if len(shape_of(parameter)) > 1:
            _fill_uniform(parameter, name, seed, _BOUND_PER_STD * std)
            if isinstance(head, nn.Linear) and head.weight is parameter:
                mark_as_new(head, _uniform(shape_of(parameter), name, seed, _BOUND_PER_STD * std))
        elif name.endswith("bias"):
            own_part(parameter).values.zero_()


def initialize_adapters(model: nn.Module, seed: int) -> None:
    """Fill the random factor of each LoRA adapter, with the standard deviation that `peft` gives it."""
    for name, parameter in model.named_parameters():
        if ".lora_A." in name:
            fan_in = math.prod(shape_of(parameter)[1:])
            _fill_uniform(parameter, name, seed, 1 / math.sqrt(fan_in))
        elif ".lora_embedding_B." in name:
            _fill_uniform(parameter, name, seed, _BOUND_PER_STD)


def _fill_uniform(parameter: nn.Parameter, name: str, seed: int, bound: float) -> None:
    if parameter.is_meta:
        return
    values = _uniform(shape_of(parameter), name, seed, bound)
    if is_partitioned(parameter):
        write_own_part(parameter, values)
    else:
        parameter.data.copy_(values)


def _uniform(shape: Sequence[int], name: str, seed: int, bound: float) -> torch.Tensor:
    """Return values from (-bound, bound). Each operation is exact, or one IEEE rounding."""
    name_hash = int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "little")
    generator = np.random.Philox(key=np.array([seed, name_hash], dtype=np.uint64))
    top_24_bits = generator.random_raw(math.prod(shape)) >> np.uint64(40)
    uniform = (top_24_bits + 0.5) / 2**23 - 1  # in (-1, 1)
    return torch.from_numpy((uniform * bound).astype(np.float32)).view(*shape)
