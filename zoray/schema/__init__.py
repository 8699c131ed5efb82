"""The keys of a run as pydantic models, with their defaults and checks. `zoray.config` reads them from a file."""

from __future__ import annotations

from zoray.schema.fixed import changed, fixed_keys, with_rules_of
from zoray.schema.memory import MemoryConfig
from zoray.schema.run import RunConfig, TrackerName
from zoray.schema.tasks import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    MultipleChoiceTask,
    RewardTask,
    TaskConfig,
)
from zoray.schema.trainables import LoraConfig, SubspaceConfig, TrainableCore, TrainableLora, TrainableSubspace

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
