"""What the size of its passes costs a step on one replica. It is an estimate from the model's shapes, without torch.

Each pass starts its kernels, reads all weights, and sends a message, however few its tokens are. A GPU computes while
its weights are read, and while its host launches a pass that is not replayed. So the longest of these counts. A CPU
does them in turn. The constants for replays are fitted to steps of Llama-1B and 8B on an H200 (tests of `pass_cost`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from zoray.schema import RunConfig
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import commit_bytes, replays_passes
from zoray.step.loading.shapes import (
    BYTES_PER_NUMBER,
    ModelShapes,
    Shapes,
    main_blocks,
    parameter_bytes,
    weight_counts,
)
from zoray.step.loading.step_cost import (
    CPU_FLOPS,
    LINKS,
    Device,
    forwards_in_pass,
    launching_seconds,
    step_operations,
    token_operations,
)

_KERNEL_SHARE = 0.085
"""Time that any kernel adds on a GPU, 1.5 microseconds, over the time in which the host launches it."""

_LEAST_THREADS = 4
"""One thread of the fastest CPUs computes as much as this many usual ones."""

_THREAD_BANDWIDTH = 2e9
"""Bytes of weights that a usual CPU thread reads, and packs for its products, in a second."""

_MOVED_STATES = 100
"""What a block's forward reads and writes between its products, in hidden states."""

_REPLAYED_BLOCK_SECONDS = 6e-5
"""Time that the kernels of a block's forward or backward pass take in a replay, however few its tokens are."""

_WITHOUT_FUSED_ATTENTION = ("T4", "V100")

_FROZEN_SHARE = 1 / 3
"""Share of the blocks that lie below the adapters of `calibrated`, and run once for each group in a pass."""


def cpu_of(config: RunConfig) -> Device:
    """Return the CPU of a run's processes. It is a fast one, on which small passes cost the most."""
    threads = max(_LEAST_THREADS, config.threads_per_replica)
    return Device("CPU", threads * CPU_FLOPS, threads * _THREAD_BANDWIDTH)


def pass_seconds(config: RunConfig, shapes: Shapes, device: Device, tokens: float) -> float:
    """Return the time of a pass whose forward has this many tokens, if no weights travel."""
    forwards = forwards_in_pass(config)
    if config.gradient_checkpointing == "auto" and config.recipe_rules.backpropagates and config.memory.rules.is_whole:
        forwards -= 1  # a small pass has room for its activations
    number_bytes = BYTES_PER_NUMBER[config.dtype]
    computing = forwards * tokens * token_operations(config, shapes) / device.flops
    weights = sum(parameter_bytes(config.model_keys, shapes, number_bytes).values())
    reading = forwards * weights / device.bandwidth
    launching = launching_seconds(config, shapes)
    sending = commit_bytes(config, shapes) / min(LINKS.values())
    if not config.gpus_per_replica:
        return computing + reading + launching + sending
    blocks = forwards * len(main_blocks(weight_counts(shapes)))
    moving = _MOVED_STATES * blocks * tokens * ModelShapes.of(shapes).hidden * number_bytes / device.bandwidth
    working = max(computing, reading) + moving
    if replays_passes(config) and device.name not in _WITHOUT_FUSED_ATTENTION:
        return working + blocks * _REPLAYED_BLOCK_SECONDS + sending
    return max(working + _KERNEL_SHARE * launching, launching) + sending


def seconds_by_link(config: RunConfig, shapes: Shapes, device: Device, tokens: float) -> Mapping[str, float]:
    """Return the time of a step on one replica, for each link that its shards may have.

    Args:
        tokens: Mean tokens that are computed for an example.
    """
    length = math.ceil(tokens / config.task.rows_per_example)
    config = config.model_copy(update={"replicas": 1, "task": config.task.model_copy(update={"max_length": length})})
    plan = config.plan
    passes = len(plan.passes)
    signs = min(2, max(1, plan.perturbed_forwards // plan.pass_width))
    if config.trainable_name == "calibrated" and config.directions_per_group:
        tokens *= 1 - _FROZEN_SHARE + _FROZEN_SHARE / min(plan.pass_width, config.directions_per_group)
    seconds = pass_seconds(config, shapes, device, signs * plan.examples * tokens / passes)
    reached_flops = step_operations(config, shapes) / passes / seconds
    kind = memory_kind(config)
    return kind.step_seconds(shapes, kind.moved_bytes(shapes), reached_flops)
