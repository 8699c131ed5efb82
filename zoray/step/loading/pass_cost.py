"""What the size of its passes costs a step on one replica. It is an estimate from the model's shapes, without torch.

Each pass is launched by the host, reads all weights, and sends a message, however few its tokens are. A GPU computes
while its host launches and its weights are read, so the longest of the three counts. A CPU does them in turn.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from zoray.schema import RunConfig
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import commit_bytes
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

_MOVED_STATES = 80
"""What a block's forward reads and writes between its products, in hidden states (benchmarks/speed/host_time.py)."""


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
    states = _MOVED_STATES * len(main_blocks(weight_counts(shapes))) * forwards * tokens
    moving = states * ModelShapes.of(shapes).hidden * number_bytes / device.bandwidth
    return max(max(computing, reading) + moving + _KERNEL_SHARE * launching, launching) + sending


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
    seconds = pass_seconds(config, shapes, device, signs * plan.examples * tokens / passes)
    reached_flops = step_operations(config, shapes) / passes / seconds
    kind = memory_kind(config)
    return kind.step_seconds(shapes, kind.moved_bytes(shapes), reached_flops)
