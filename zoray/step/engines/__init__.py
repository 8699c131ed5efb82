"""What runs a model's forward passes: `transformers` in the replica's process, or a vLLM server beside it."""

from __future__ import annotations

from typing import cast

from zoray.schema import RunConfig
from zoray.step.engines.base import Engine


def make_engine(config: RunConfig) -> Engine:
    """Return the engine that the configuration selects."""
    return cast(Engine, config.engine_rule)
