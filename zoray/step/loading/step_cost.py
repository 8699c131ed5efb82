"""What the kinds of `memory` estimate a step on GPUs from: its tokens, its matrix products, and the speeds of links.

All follow from the model's shapes, for rows of `task.max_length` tokens. It needs no torch, and measures nothing.
"""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from pydantic import ValidationError

from zoray.schema import RunConfig
from zoray.step.loading.shapes import (
    ModelShapes,
    Shapes,
    is_experts,
    main_blocks,
    weight_counts,
)


class Device(NamedTuple):
    """A kind of device, with the operations and the bytes of its memory that it sustains in a second."""

    name: str
    flops: float
    bandwidth: float


GPUS = {
    gpu.name: gpu
    for gpu in (
        Device("T4", 30e12, 270e9),
        Device("V100", 90e12, 750e9),
        Device("A10", 80e12, 500e9),
        Device("A10G", 60e12, 500e9),
        Device("A40", 110e12, 580e9),
        Device("A100", 230e12, 1.6e12),
        Device("L4", 60e12, 250e9),
        Device("L40", 130e12, 720e9),
        Device("L40S", 220e12, 720e9),
        Device("H20", 120e12, 3.3e12),
        Device("H100", 700e12, 2.7e12),
        Device("H200", 700e12, 4e12),
        Device("B200", 1500e12, 6.5e12),
    )
}
"""GPUs by Ray's names, in 16 bits. They reach half to four fifths of the figures in their data sheets."""

CPU_FLOPS = 50e9
"""Operations a second in float32 that one thread of a server's CPU sustains in a small model."""

_BLOCK_SECONDS = 0.00075
"""Time in which a server's CPU launches the kernels of one block's forward (benchmarks/speed/host_time.py)."""

GPU_FLOPS = GPUS["L4"].flops
"""Operations a second in bfloat16 that a mid-range GPU sustains."""

LINKS = {"NVLink": 200e9, "PCIe": 12e9, "10 Gbit/s": 1.25e9}
"""Bytes a second that a GPU receives from the others of its replica."""


def gpu_named(name: str) -> Device | None:
    """Return the GPU that a name of Ray or a label of Kubernetes has, such as `A100-80G` or `nvidia-tesla-t4`."""
    return next((GPUS[word] for word in re.split(r"[^A-Z0-9]+", name.upper()) if word in GPUS), None)


def launching_seconds(config: RunConfig, shapes: Shapes) -> float:
    """Return the time in which a host launches a pass: that of five plain forwards with backprop, and two with SPSA."""
    return _BLOCK_SECONDS * len(main_blocks(weight_counts(shapes))) * (5 if config.recipe_rules.backpropagates else 2)


def with_kind(config: RunConfig, kind: str, shards: int = 1) -> RunConfig | None:
    """Return the run with another kind of `memory`, or None if it cannot have that."""
    memory = {"kind": kind, "shards": shards} if shards > 1 else {"kind": kind}
    try:
        return RunConfig.model_validate({**config.model_dump(), "memory": memory})
    except ValidationError:
        return None


def computing_seconds(config: RunConfig, shapes: Shapes, flops: float) -> float:
    """Return the time of a step's matrix products, if each of a replica's lanes computes `flops`."""
    passes = len(config.passes)
    lanes = min(passes, config.replicas * config.memory.lanes)
    return step_operations(config, shapes) / passes * math.ceil(passes / lanes) / flops


def step_tokens(config: RunConfig) -> int:
    """Return the tokens of all forwards of a step."""
    plan = config.plan
    rows = len(config.passes) * max(1, plan.perturbed_forwards) * plan.rows * config.task.rows_per_example
    return rows * config.task.max_length


def step_operations(config: RunConfig, shapes: Shapes) -> float:
    """Return the operations of a step: two for each weight and token in a forward, and as many in a backward pass."""
    if config.trainable_rule.is_linear_probe:
        return 0.0
    return forwards_in_pass(config) * token_operations(config, shapes) * step_tokens(config)


def forwards_in_pass(config: RunConfig) -> int:
    """Return how often a pass goes through the weights."""
    return 1 if config.plan.perturbed_forwards else 2 + bool(config.gradient_checkpointing) + config.task.generates


def token_operations(config: RunConfig, shapes: Shapes) -> float:
    """Return the operations of a forward for each token."""
    model = ModelShapes.of(shapes)
    used = {
        name: count * min(1, model.experts_per_token / shapes[name][0]) if is_experts(name, shapes[name]) else count
        for name, count in weight_counts(shapes).items()
    }
    weights = sum(main_blocks({name: int(count) for name, count in used.items()}))
    if not config.task.classifies:
        weights += model.vocabulary * model.hidden
    return 2.0 * weights
