"""The package `zoray.config`, which offered the sections too."""

from __future__ import annotations

from pydantic import ValidationError

from zoray._core.config.load import RunFile, dump, load, with_memory
from zoray._core.config.validation_errors import config_error
from zoray._core.config.yaml12 import Document
from zoray.compat._schema import (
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
from zoray.errors import ConfigError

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


def to_config_error(error: ValidationError, document: Document) -> ConfigError:
    """Return one ConfigError for all the errors that pydantic found."""
    return config_error({}, error.errors(), document)
