"""The keys of a run as pydantic models, with their defaults and checks. `zoray._core.config` reads them from a file."""

from __future__ import annotations

from zoray._core.schema.fixed import changed, fixed_keys, with_rules_of
from zoray._core.schema.keys import TrackerName
from zoray._core.schema.run import RunConfig
from zoray._core.schema.tasks import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    MultipleChoiceTask,
    RewardTask,
)
from zoray._core.schema.trainables import SubspaceConfig

__all__ = [
    "CausalLMTask",
    "ClassificationTask",
    "GenerationTask",
    "LabelWordsTask",
    "MultipleChoiceTask",
    "RewardTask",
    "RunConfig",
    "SubspaceConfig",
    "TrackerName",
    "changed",
    "fixed_keys",
    "with_rules_of",
]
