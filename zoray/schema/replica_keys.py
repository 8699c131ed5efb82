"""The keys that each part of a replica reads. `Keys.of` takes them from a `RunConfig`.

A field has the name and the meaning of the configuration's attribute, so a function that takes a record also works
with a whole `RunConfig`. To read one more key in a part, add it to that part's record.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Self

from zoray.schema.engines import EngineRules
from zoray.schema.estimators import RecipeRules
from zoray.schema.memory import MemoryConfig, QuantizationConfig
from zoray.schema.plan import Plan
from zoray.schema.privacy import PrivacyConfig
from zoray.schema.tasks.base import TaskSection
from zoray.schema.trainables import TrainableConfig, TrainableRules
from zoray.schema.traits import Trait


@dataclass(frozen=True)
class Keys:
    """A few attributes of a `RunConfig`."""

    @classmethod
    def of(cls, config: object) -> Self:
        return cls(**{field.name: getattr(config, field.name) for field in fields(cls)})


@dataclass(frozen=True)
class SourceKeys(Keys):
    """Where the model's files are."""

    model: str
    revision: str | None
    trust_remote_code: bool
    adapter_keys: AdapterKeys | None = field(default=None, kw_only=True)
    tokenizer_copy: str | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class AdapterKeys(SourceKeys):
    """Where the files of an adapter are. `model` is the adapter."""


@dataclass(frozen=True)
class ModelKeys(SourceKeys):
    """What turns those files into the run's first weights."""

    traits: frozenset[Trait]
    dtype: str
    device: str
    layers: int | None
    quantization: QuantizationConfig | None
    seed: int
    task: TaskSection
    trainable: TrainableConfig
    trainable_name: str
    trainable_rule: TrainableRules


@dataclass(frozen=True)
class TrainableKeys(ModelKeys):
    """What decides which of the model's parameters are trained, and which are added."""

    trainable_tokens: list[str] | None
    backprop_blocks: int | None
    privacy: PrivacyConfig | None
    hides_data: bool
    engine_rule: EngineRules


@dataclass(frozen=True)
class EngineKeys(ModelKeys):
    """What an engine needs to load the model and to start its server."""

    engine_rule: EngineRules
    gpus_per_replica: float
    threads_per_replica: int
    directions_per_pass: int


@dataclass(frozen=True)
class LoadCheckKeys(ModelKeys):
    """What the load check needs to run the plain model."""

    memory: MemoryConfig


@dataclass(frozen=True)
class DataKeys(Keys):
    """What a task, its encoders and its readers need to turn files into batches."""

    task: TaskSection
    traits: frozenset[Trait]
    model: str
    model_keys: ModelKeys
    trainable_rule: TrainableRules
    privacy: PrivacyConfig | None
    site: str | None
    hides_data: bool
    objective: str
    loss: str | None
    recipe_rules: RecipeRules
    seed: int
    plan: Plan
    per_direction_batch_size: int
    directions_per_pass: int
    rows_read: int
    max_eval_samples: int | None
    size_warnings: Callable[[int], list[str]]
