"""The values of the key `task.engine`, which says what runs the model. `zoray.step.engines` has their classes."""

from __future__ import annotations

from typing import Literal, NamedTuple

EngineName = Literal["transformers", "vllm"]


class EngineRules(NamedTuple):
    """What an engine means for the rest of a run.

    Attributes:
        title: Name of the engine in messages.
        has_server: Whether each replica starts a server process.
        is_external: Whether another process has the base weights. A replica then has only the adapter, on the CPU.
            In a run that backpropagates, no engine is external.
    """

    title: str
    has_server: bool = False
    is_external: bool = False


ENGINES = {"transformers": EngineRules("transformers"), "vllm": EngineRules("vLLM", has_server=True, is_external=True)}
