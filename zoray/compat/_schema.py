"""The package `zoray.schema`, which offered all sections."""

from __future__ import annotations

from zoray._core.schema.fixed import changed, fixed_keys, with_rules_of
from zoray._core.schema.keys import TrackerName
from zoray._core.schema.memory import MemoryConfig
from zoray._core.schema.run import RunConfig
from zoray._core.schema.tasks import TaskConfig
from zoray._core.schema.tasks.reward import RewardTask
from zoray._core.schema.tasks.supervised import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    MultipleChoiceTask,
)
from zoray._core.schema.trainables import LoraConfig, SubspaceConfig, TrainableCore, TrainableLora, TrainableSubspace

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
    "SubspaceConfig",
    "TaskConfig",
    "TrackerName",
    "TrainableCore",
    "TrainableLora",
    "TrainableSubspace",
    "changed",
    "fixed_keys",
    "with_rules_of",
]
