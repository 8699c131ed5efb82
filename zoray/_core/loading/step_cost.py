"""What the kinds of `memory` estimate a step on GPUs from: its tokens, its matrix products, and the speeds of links.

All follow from the model's shapes, for rows of `task.max_length` tokens. It needs no torch.
"""

from __future__ import annotations

import math

from pydantic import ValidationError

from zoray._core.loading.shapes import (
    ModelShapes,
    Shapes,
    is_experts,
    main_blocks,
    weight_counts,
)
from zoray._core.schema import RunConfig

GPU_FLOPS = 60e12
"""Operations a second in bfloat16 that a mid-range GPU sustains."""

LINKS = {"NVLink": 200e9, "PCIe": 12e9, "10 Gbit/s": 1.25e9}
"""Bytes a second that a GPU receives from the others of its replica."""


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
    return _operations(config, shapes) / passes * math.ceil(passes / lanes) / flops


def step_tokens(config: RunConfig) -> int:
    """Return the tokens of all forwards of a step."""
    plan = config.plan
    rows = len(config.passes) * max(1, plan.perturbed_forwards) * plan.rows * config.task.rows_per_example
    return rows * config.task.max_length


def _operations(config: RunConfig, shapes: Shapes) -> float:
    """Return the operations of a step: two for each weight and token in a forward, and as many in a backward pass."""
    if config.trainable_rule.is_linear_probe:
        return 0.0
    forwards = 1 if config.plan.perturbed_forwards else 2 + bool(config.gradient_checkpointing) + config.task.generates
    return forwards * token_operations(config, shapes) * step_tokens(config)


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
