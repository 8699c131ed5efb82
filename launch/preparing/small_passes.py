"""`zoray plan`'s notes on runs whose GPUs would wait for their host, and on what would give them more work.

A host takes as long to launch the kernels of a few tokens as of many. benchmarks/speed/host_time.py measures that time.
A replay of a CUDA graph has no such cost.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress

from launch.preparing.kinds import Fits
from zoray.errors import ConfigError
from zoray.run_file.default_pass import example_tokens
from zoray.run_file.load import with_overrides
from zoray.schema import RunConfig
from zoray.step.loading.memory_plan import needs, replays_passes
from zoray.step.loading.shapes import ModelShapes
from zoray.step.loading.step_cost import GPU_FLOPS, GPUS, gpu_named, launching_seconds, token_operations

_MOST_GROWTH = 16
"""Largest factor of the batch that is advised. A far larger one needs another learning rate."""


def host_notes(config: RunConfig, shapes: ModelShapes, fits: Fits) -> Iterator[str]:
    """Yield a note if the host would limit the speed of a run on GPUs."""
    if not config.gpus_per_replica or config.engine_rule.has_server or config.trainable_rule.is_linear_probe:
        return
    if config.task.generates:
        yield from _sampler_note(config)
    elif not replays_passes(config):
        yield from _size_note(config, shapes, fits)


def _sampler_note(config: RunConfig) -> Iterator[str]:
    with suppress(ConfigError):  # this run cannot have vLLM
        with_overrides(config, ["task.engine=vllm"])
        yield (
            "the built-in sampler launches each token's kernels from Python, so a fast GPU mostly waits for its host. "
            "task.engine=vllm samples with CUDA graphs (docs/reward.md)"
        )


def _size_note(config: RunConfig, shapes: ModelShapes, fits: Fits) -> Iterator[str]:
    by_size = example_tokens(config)
    rows = max(1, config.plan.perturbed_forwards) * config.plan.rows
    tokens = rows * (by_size[1] if by_size else config.task.max_length * config.task.rows_per_example)
    forwards = 2 if config.recipe_rules.backpropagates else 1  # a pass that is too small needs no checkpointing
    per_flop = launching_seconds(config, shapes) / forwards / token_operations(config, shapes)
    named = gpu_named(config.accelerator_type or "")
    gpu = named or GPUS["H100"]
    needed = per_flop * gpu.flops
    for_usual = per_flop * GPU_FLOPS
    if tokens >= needed / 2:
        return
    which = f"the {gpu.name}" if named else "a GPU" if tokens < for_usual / 2 else "a fast GPU"
    note = (
        f"a pass of {'about' if by_size else 'at most'} {_rounded(tokens)} tokens is too small for {which}, which "
        f"would wait for its host. By an estimate, {'it' if named else 'an H100'} needs {_rounded(needed)} tokens"
    )
    note += "" if named else f", and an L4 {_rounded(for_usual)}"
    factor = min(_MOST_GROWTH, 2 ** round(math.log2(needed / tokens)))
    while factor > 1 and not _can_have(config, _larger(config, factor), shapes, fits):
        factor //= 2
    if factor > 1:
        keys = " ".join(_larger(config, factor))
        note += ". These" if named else ". On an H100, these"
        note += f" keys give a step {factor} times the examples in about the same time:\n  {keys}"
    yield note


def _larger(config: RunConfig, factor: int) -> list[str]:
    """Return the overrides with which a step has as many passes, each with `factor` times the examples."""
    if config.recipe_rules.backpropagates:
        names = ["batch_size", "per_pass_batch_size", *(["max_batch_size"] if config.max_batch_size else [])]
    else:
        names = ["per_direction_batch_size", *(["max_batch_size"] if config.max_batch_size else [])]
    return [f"{name}={factor * getattr(config, name)}" for name in names]


def _can_have(config: RunConfig, keys: list[str], shapes: ModelShapes, fits: Fits) -> bool:
    """Return whether a run fits with these keys. A schedule, a limit on tokens or a privacy budget rules them out."""
    if config.later_sizes or config.memory.max_tokens or config.privacy:
        return False
    with suppress(ConfigError):
        changed = with_overrides(config, keys)
        return bool(fits(changed, needs(changed, shapes)))
    return False


def _rounded(tokens: float) -> str:
    return f"{float(f'{tokens:.2g}'):,.0f}"
