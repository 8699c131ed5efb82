"""The kinds of `memory`. Each is one class that answers for its checks, loading, memory plan, cost and passes.

The command line and the coordinator import these modules too. So they import torch only in the methods of replicas.

Read `base` first. This folder may import what `zoray.step.loading` may, and its neighbors there that do not import it.
"""

from __future__ import annotations

from zoray.schema import RunConfig
from zoray.step.loading.kinds.base import MemoryKind
from zoray.step.loading.kinds.pipeline import PipelineKind
from zoray.step.loading.kinds.resident import ResidentKind
from zoray.step.loading.kinds.streamed import StreamedKind
from zoray.step.loading.kinds.zero3 import Zero3Kind

MEMORY_CLASSES: dict[str, type[MemoryKind]] = {
    "resident": ResidentKind,
    "zero3": Zero3Kind,
    "streamed": StreamedKind,
    "pipeline": PipelineKind,
}
"""The class of each entry of `zoray.schema.memory.MEMORY_KINDS`. Their weight stores are in `zoray.shards`."""


def memory_kind(config: RunConfig) -> MemoryKind:
    """Return the run's kind of `memory`. One object serves one loading of the model."""
    return MEMORY_CLASSES[config.memory.kind](config)
