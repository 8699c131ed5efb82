"""The bytes that a step moves inside replicas, and its time on GPUs, for each kind of `memory`. It needs no torch.

All are estimates from the model's shapes, for rows of `task.max_length` tokens. The time is that of the matrix products
and the transfers alone. Weights travel while a block computes, so a step takes the longer of the two.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import pairwise

from pydantic import ValidationError

from zoray._core.loading.shapes import (
    BYTES_PER_NUMBER,
    ModelShapes,
    Shapes,
    is_experts,
    main_blocks,
    parameter_bytes,
    weight_counts,
)
from zoray._core.memory.pipeline.cuts import Cuts, plan_cuts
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


def pipeline_cuts(config: RunConfig, shapes: Shapes) -> Cuts:
    """Return the cuts of a pipeline, or raise as `plan_cuts` does."""
    model = ModelShapes.of(shapes)
    return plan_cuts(config, main_blocks(weight_counts(shapes)), model.vocabulary * model.hidden)


def busy_share(config: RunConfig) -> float:
    """Return the share of a step in which each shard of a pipeline computes, if transfers take no time."""
    at_once = math.ceil(len(config.passes) / config.replicas) if shares_sweeps(config) else 1
    return at_once / (at_once + config.memory.shards - 1)


def moved_bytes(config: RunConfig, shapes: Shapes, can_gather_all: bool = True) -> int:
    """Return the bytes that all processes of all replicas receive in a step: weights, or a pipeline's activations.

    Args:
        can_gather_all: Whether a shard of ZeRO-3 has room for the whole model, and so gathers it once to generate.
    """
    memory = config.memory
    if memory.kind == "resident" or config.trainable_rule.is_linear_probe:  # its steps read cached features
        return 0
    width = BYTES_PER_NUMBER[config.dtype]
    if memory.kind == "pipeline":
        cuts = sum(lower != upper for lower, upper in pairwise(pipeline_cuts(config, shapes).owners))
        # Rank 0 sends a backward pass's last hidden states to all shards, and the gradient crosses each cut.
        crossings = cuts if config.plan.perturbed_forwards else 2 * cuts + memory.shards - 1
        return crossings * _tokens(config) * ModelShapes.of(shapes).hidden * width
    rounds = math.ceil(len(config.passes) / memory.shards)
    sweeps = min(rounds, config.replicas) if shares_sweeps(config) else rounds
    if not config.plan.perturbed_forwards:
        sweeps *= 2
    if config.task.sampled_tokens and (memory.kind == "streamed" or not can_gather_all):
        sweeps += rounds * config.task.sampled_tokens
    blocks = sum(main_blocks(parameter_bytes(config.model_keys, shapes, width)))
    return sweeps * blocks * (memory.shards - 1 if memory.kind == "zero3" else 1)


def step_seconds(config: RunConfig, shapes: Shapes, moved: int) -> Mapping[str, float]:
    """Return the time of a step that moves this number of bytes, for each of `LINKS`."""
    memory = config.memory
    passes = len(config.passes)
    lanes = min(passes, config.replicas * memory.lanes)
    computing = _operations(config, shapes) / passes * math.ceil(passes / lanes) / GPU_FLOPS
    working = min(config.replicas, math.ceil(passes / memory.lanes))
    if memory.kind == "pipeline":
        # The cuts work at once only as far as the shards do.
        at_once = memory.shards * busy_share(config)
        return {link: (computing + moved / working / speed) / at_once for link, speed in LINKS.items()}
    speeds = dict.fromkeys(LINKS, LINKS["PCIe"]) if memory.kind == "streamed" else LINKS  # from its own host
    return {link: max(computing, moved / working / memory.shards / speed) for link, speed in speeds.items()}


def shares_sweeps(config: RunConfig) -> bool:
    """Return whether a replica's passes share one transfer of the weights, or follow each other through a pipeline."""
    return config.estimator == "spsa" and not config.task.generates


def _tokens(config: RunConfig) -> int:
    """Return the tokens of all forwards of a step."""
    plan = config.plan
    rows = len(config.passes) * max(1, plan.perturbed_forwards) * plan.rows * config.task.rows_per_example
    return rows * config.task.max_length


def _operations(config: RunConfig, shapes: Shapes) -> float:
    """Return the operations of a step: two for each weight and token in a forward, and as many in a backward pass."""
    if config.trainable_rule.is_linear_probe:
        return 0.0
    model = ModelShapes.of(shapes)
    used = {
        name: count * min(1, model.experts_per_token / shapes[name][0]) if is_experts(name, shapes[name]) else count
        for name, count in weight_counts(shapes).items()
    }
    weights = sum(main_blocks({name: int(count) for name, count in used.items()}))
    if not config.task.classifies:
        weights += model.vocabulary * model.hidden
    forwards = 1 if config.plan.perturbed_forwards else 2 + bool(config.gradient_checkpointing) + config.task.generates
    return 2.0 * forwards * weights * _tokens(config)
