"""Refuses a run whose longest row does not fit into memory. A batch can be split, down to one example."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from zoray.data.base import Task
from zoray.errors import ConfigError
from zoray.schema import RunConfig
from zoray.step.loading.activations import example_bytes
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import shapes_of
from zoray.system.devices import free_host_bytes

_SHORT_ROW = 512
"""Number of tokens up to which the weights decide whether a run fits, and not a row."""


def check_row_memory(config: RunConfig, task: Task[Any] | None) -> None:
    """Raise ConfigError if the longest row does not fit beside the weights, which this process has yet to load.

    Args:
        task: The data, if this process has opened them. Of hidden data, only `task.max_length` counts.
    """
    length = config.task.max_length
    if length <= _SHORT_ROW or config.engine_rule.is_external or (task is None and not config.hides_data):
        return
    shapes = shapes_of(config.model_keys)
    need = needs(config, shapes)
    if config.device == "cuda":
        room = torch.cuda.mem_get_info()[0] - need.device.get("weights", 0)
    else:
        room = free_host_bytes() - need.host.get("weights", 0)

    def fits(tokens: int) -> bool:
        return example_bytes(config, shapes, tokens) <= room

    if fits(length) or not fits(_SHORT_ROW):  # loading reports weights that leave no room
        return
    if task is not None and not config.hides_data:  # only now, because it reads all examples
        length = min(length, int(task.lengths(np.arange(task.train_size)).max()) + config.task.sampled_tokens)
        if fits(length):
            return
    shorter = _SHORT_ROW
    while fits(2 * shorter):
        shorter *= 2
    what = (
        f"A row of {length:,} tokens needs {example_bytes(config, shapes, length) / 2**30:.1f} GiB of memory, and "
        f"{room / 2**30:.1f} GiB are free beside the weights."
    )
    advice = f"Remove the longest rows, set task.max_length to {shorter} to cut them, or use a larger machine."
    if not config.plan.perturbed_forwards and not config.gradient_checkpointing:
        advice += " gradient_checkpointing: true needs less."
    raise ConfigError(what, where="task.max_length", advice=advice)
