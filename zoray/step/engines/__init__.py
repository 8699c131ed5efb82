"""What runs a model's forward passes: `transformers` in the replica's process, or a vLLM server beside it.

Read `base` first. This folder may import what `zoray.step` may, and all its neighbors but `step`, `loading` and
`recipe`.
"""

from __future__ import annotations

from zoray.schema import RunConfig
from zoray.step.engines.base import Engine
from zoray.step.engines.vllm import Vllm, VllmBesideTorch


def make_engine(config: RunConfig) -> Engine:
    """Return the engine that the configuration selects."""
    if config.task.engine_name == "vllm":
        return Vllm(config) if config.engine_rule.is_external else VllmBesideTorch(config)
    return Engine(config)
