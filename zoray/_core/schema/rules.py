"""What a configuration asks of the estimator, the trainable and the engine that it names, before anything is loaded.

`Recipes`, `Trainable` and `Engine` add what a replica asks of them. The coordinator and the command line import
their modules too, so these import torch only inside of the methods that replicas call.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal

from typing_extensions import TypeVar

from zoray._core.registry import ENGINES, ESTIMATORS
from zoray._core.schema.section import Section

if TYPE_CHECKING:
    EstimatorName = str
    EngineName = str
else:
    EstimatorName = Literal[*ESTIMATORS]
    EngineName = Literal[*ENGINES]

_Config = TypeVar("_Config", default=Any)
"""Stands for `RunConfig`, which is built on this module."""


class StepShape(ABC):
    """The sizes of a step. `Plan` adds which examples its passes read.

    Attributes:
        more_passes: What a user changes to give a step more passes.
    """

    more_passes: ClassVar[str]

    @property
    @abstractmethod
    def passes(self) -> list[range]:
        """Return what each pass of a step has: numbers of directions, or of examples."""

    @property
    @abstractmethod
    def examples(self) -> int:
        """Return how many examples a step reads. One that several directions share counts for each."""

    @property
    @abstractmethod
    def rows(self) -> int:
        """Return the number of examples in one batch."""

    @property
    @abstractmethod
    def pass_sizes(self) -> dict[str, int]:
        """Return the keys that make a pass smaller, with their values; the one to lower first comes first."""

    @property
    def distinct_examples(self) -> int:
        """Return by how many examples a step advances in the data."""
        return self.examples


class RecipeRules(Generic[_Config]):
    """The keys of one value of `estimator`. `zoray._core.recipe` has the subclasses.

    Attributes:
        keys: Keys that belong to this estimator alone, each with the nearest key of another one.
        backpropagates: Whether passes differentiate a loss.
    """

    keys: ClassVar[Mapping[str, str | None]] = {}
    backpropagates: ClassVar[bool] = False

    @classmethod
    @abstractmethod
    def plan(cls, config: _Config) -> StepShape:
        """Return the plan of a run's steps."""

    @classmethod
    def objective(cls, config: _Config) -> Any:
        """Return the `Objective` that the run's loss puts in place of a multiple choice's own, or None."""
        return None

    @classmethod
    def used_keys(cls, given: Mapping[str, Any]) -> set[str]:
        """Return which of all estimators' `keys` a run with the given keys reads."""
        return set(cls.keys)

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the defaults that depend on the keys of the run file, which are not checked yet.

        They win over all others.
        """
        return {}

    @classmethod
    def trainable(cls, given: Mapping[str, Any]) -> Any:
        """Return the run file's value of `trainable` with this estimator's defaults; None if neither has one."""
        return given.get("trainable")

    @classmethod
    def rate_for_model(cls, config: _Config, hidden_size: Callable[[], int]) -> float | None:
        """Return the learning rate of a run that has none yet, if it follows from the model's width."""
        return None

    @classmethod
    def warnings(cls, config: _Config) -> list[str]:
        """Return a sentence for each key that is valid, and probably not meant."""
        return []

    @classmethod
    def check(cls, config: _Config) -> None:
        """Raise `invalid` for a run that this estimator cannot train."""


class TrainableRules(Generic[_Config]):
    """The keys of a kind of trainable, and what it means for the rest of a run."""

    section: ClassVar[type[Section] | None] = None
    """The class of `trainable: {NAME: {...}}`, with the one field NAME; None if there are no settings."""

    is_adapter: ClassVar[bool] = False
    """The base weights are frozen. So they may be quantized, and `zoray export --adapter` works."""

    has_file: ClassVar[bool] = False
    """The first replica computes something from the data, and the run keeps it as core.safetensors."""

    is_linear_probe: ClassVar[bool] = False
    """Each step has the same examples, the frozen model reads them once, and the output is a logit for each label."""

    compiles: ClassVar[bool] = True
    """Long runs on GPUs gain from compiled passes."""

    takes_seq2seq: ClassVar[bool] = True
    """It works with encoder-decoder models."""

    few_shot_examples: ClassVar[int] = 0
    """The default of `task.examples`."""

    trains_tokens: ClassVar[bool] = False
    """It takes `trainable_tokens`. A run that has such tokens keeps them as core.safetensors."""

    def __init__(self, config: _Config) -> None:
        self.config = config

    @classmethod
    def for_run(cls, config: _Config) -> TrainableRules[_Config]:
        """Return the trainable, in the form that the run's other keys need."""
        return cls(config)

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the defaults that depend on the keys of the run file, which are not checked yet."""
        return {}

    def check(self) -> None:
        """Raise `invalid` if the run's other keys do not fit."""

    @property
    def lora_rank(self) -> int | None:
        """Return the largest rank of a LoRA adapter of the layers that equals what is trained, or None if none does."""
        return None

    @property
    def files(self) -> list[str]:
        """Return what replicas read besides the model and the data."""
        return []


class EngineRules(Generic[_Config]):
    """What it means for a run that a certain engine runs its model."""

    is_external: ClassVar[bool] = False
    """Another process has the base weights. A replica has the adapter alone, on the CPU."""

    title: ClassVar[str] = "transformers"
    """Messages call the engine by this name."""

    has_server: ClassVar[bool] = False

    def __init__(self, config: _Config) -> None:
        self.config = config

    @classmethod
    def for_run(cls, config: _Config) -> EngineRules[_Config]:
        """Return the engine, in the form that the run's estimator needs."""
        return cls(config)

    def check(self) -> None:
        """Raise `invalid` if the run's other keys do not fit."""
