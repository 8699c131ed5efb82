"""The kinds of `memory`. Each is one class that answers for its checks, loading, memory plan, cost and passes.

| `memory.kind` | class | its weight store |
|---|---|---|
| `resident` | `resident.ResidentKind` | `memory.base.Resident` |
| `zero3` | `zero3.Zero3Kind` | `memory.zero3.Zero3` |
| `streamed` | `streamed.StreamedKind` | `memory.streamed.Streamed` |
| `pipeline` | `pipeline.PipelineKind` | `memory.pipeline.store.Pipeline` |

The command line and the coordinator import these modules too. So they import torch only in the methods of replicas.
"""

from __future__ import annotations

from zoray.schema import RunConfig
from zoray.step.loading.kinds.base import MemoryKind
from zoray.system.registry import MEMORY_KINDS


def memory_kind(config: RunConfig) -> MemoryKind:
    """Return the run's kind of `memory`. One object serves one loading of the model."""
    kind: MemoryKind = MEMORY_KINDS[config.memory.kind](config)
    return kind
