"""Reads a run file into the models of `zoray.schema`, which are imported here too. Nothing is loaded or started."""

from __future__ import annotations

from zoray.config.load import RunFile, dump, load, with_memory
from zoray.schema import (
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
