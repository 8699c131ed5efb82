"""The default of `delay`: the longest that costs no eval loss and fits into memory.

It follows from the run file and the model's config.json. So neither `replicas` nor a machine's free memory changes the
result. benchmarks/elasticity/delay.py has the measurement.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from zoray.errors import ConfigError, ModelError
from zoray.schema import RunConfig
from zoray.schema.pass_size import PASS_SIZE_KEYS
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import ModelShapes, rough_shapes
from zoray.step.loading.step_cost import gpu_named

_log = logging.getLogger(__name__)

LEAST_STEPS = 300
"""Length of the shortest run in which a delay has tied."""

_MOST_HOST_MEMORY = 1.15
"""Limit of a process's memory with a delay, over that without one, in a run on CPUs."""

_GPU_GIB = {
    "T4": (15,),
    "V100": (16, 32),
    "A10": (22,),
    "A10G": (22,),
    "L4": (22,),
    "A100": (39.5, 79),
    "A40": (44.5,),
    "L40": (44.5,),
    "L40S": (44.5,),
    "H100": (79, 93),
    "H20": (95,),
    "H200": (140,),
    "B200": (178,),
}
"""The memory that a process can get on each kind of GPU. Some kinds come in two sizes."""


def default_delay(config: RunConfig, written: Mapping[str, Any]) -> int:
    """Return the delay of a new run whose keys are `written`, and log a default that is not 0."""
    if written.get("delay") is not None or not config.has_one_size or not ties_with_delay(config):
        return config.delay
    # Two steps cost text some eval loss, and are not measured with SPSA.
    is_adamw_classifier = config.recipe_rules.backpropagates and config.task.architecture == "classifier"
    try:
        delayed = [RunConfig.model_validate({**written, "delay": n}) for n in ((2, 1) if is_adamw_classifier else (1,))]
        shapes = rough_shapes(config.model_keys)
        delay = next((one.delay for one in delayed if shapes is not None and _has_memory(one, shapes)), 0)
    except ValidationError:  # this kind of run cannot have one
        return 0
    except (ModelError, ConfigError):  # the run reports it, unless only the cluster has the model
        return 0
    if delay:
        text = "delay is not given: %d is the default from %d steps on, so replicas overlap steps"
        _log.warning(text, delay, LEAST_STEPS)
    return delay


def ties_with_delay(config: RunConfig) -> bool:
    """Return whether the run learns as much with a delay, if its batch does not grow. Growth leaves fewer steps."""
    is_adamw = config.recipe_rules.backpropagates and config.optimizer == "adamw" and config.lower_blocks != "spsa"
    is_calibrated = config.trainable_name == "calibrated" and not config.task.generates
    return (is_adamw or is_calibrated) and config.max_steps >= LEAST_STEPS


def _has_memory(delayed: RunConfig, shapes: ModelShapes) -> bool:
    """Return whether the delay's copies add little on CPUs, or fit on each GPU on which the run would fit without."""
    # A pass is split if memory is short, so only the smallest must fit.
    without, with_delay = (
        needs(delayed.model_copy(update={"delay": delay, PASS_SIZE_KEYS[delayed.estimator]: 1}), shapes)
        for delay in (0, delayed.delay)
    )
    if not delayed.gpus_per_replica:
        return sum(with_delay.host.values()) <= _MOST_HOST_MEMORY * sum(without.host.values())
    gpu = gpu_named(delayed.accelerator_type or "")
    sizes = _GPU_GIB[gpu.name] if gpu else [size for of_kind in _GPU_GIB.values() for size in of_kind]
    return not any(sum(without.device.values()) <= size * 2**30 < sum(with_delay.device.values()) for size in sizes)
