"""The package `zoray._core.config`, which offered the sections too."""

from __future__ import annotations

from zoray._core.config.load import RunFile, dump, load, with_memory
from zoray._core.schema import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    LoraConfig,
    MemoryConfig,
    MultipleChoiceTask,
    RewardTask,
    RunConfig,
    SubspaceConfig,
    TaskConfig,
    TrackerName,
    TrainableCore,
    TrainableLora,
    TrainableSubspace,
    changed,
    fixed_keys,
    with_rules_of,
)

__all__ = [
    "CausalLMTask",
    "ClassificationTask",
    "GenerationTask",
    "LabelWordsTask",
    "LoraConfig",
    "MemoryConfig",
    "MultipleChoiceTask",
    "RewardTask",
    "RunConfig",
    "RunFile",
    "SubspaceConfig",
    "TaskConfig",
    "TrackerName",
    "TrainableCore",
    "TrainableLora",
    "TrainableSubspace",
    "changed",
    "dump",
    "fixed_keys",
    "load",
    "with_memory",
    "with_rules_of",
]
