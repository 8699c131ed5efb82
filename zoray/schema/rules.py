"""The hooks through which a configuration asks its estimator, trainable and engine for defaults and checks.

`Recipes`, `Trainable` and `Engine` add what a replica needs. The coordinator and the command line import their
modules too, so those import torch only inside the methods that replicas call. An argument `given` is the keys of a
run file before validation.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal, Self

from typing_extensions import TypeVar

from zoray.schema.section import Section
from zoray.system.registry import ENGINES, ESTIMATORS

if TYPE_CHECKING:
    EstimatorName = str
    EngineName = str
else:
    EstimatorName = Literal[*ESTIMATORS]
    EngineName = Literal[*ENGINES]

Grow = Literal["replicas", "noise"]
"""What a growing batch follows."""

_Config = TypeVar("_Config", default=Any)
"""`RunConfig`, which cannot be imported here because it is built on this module."""


class StepShape(ABC):
    """The sizes of a step. `Plan` adds which examples its passes read.

    Attributes:
        more_passes: Advice on how to give a step more passes.
        size_key: The key whose value is the step's `size`, or None if that cannot change during a run.
        largest_size: Limit of that size.
        measures_noise: Whether the passes of a step can be compared, which gives the gradient's noise scale.
        first_width: Number of tokens at which the batch of `first_rows` is cut for a causal model, or None.
    """

    more_passes: ClassVar[str]
    size_key: ClassVar[str | None] = None
    largest_size: ClassVar[int] = 2**24
    measures_noise: ClassVar[bool] = True
    first_width: ClassVar[int | None] = None

    @property
    @abstractmethod
    def passes(self) -> list[range]:
        """Return the indices of the directions or examples in each pass (micro-batch) of a step."""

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
    def size(self) -> int:
        """Return the number of directions or examples in all passes of a step."""
        return self.passes[-1].stop

    @property
    def pass_width(self) -> int:
        """Return the number of directions or examples in a whole pass."""
        return len(self.passes[0])

    def resized(self, size: int) -> Self:
        """Return a step of another `size`, whose passes are as large as this one's. It needs a `size_key`."""
        raise NotImplementedError

    @property
    def distinct_examples(self) -> int:
        """Return by how many examples a step advances in the data."""
        return self.examples

    @property
    def perturbed_forwards(self) -> int:
        """Return how many forwards of a batch the largest pass runs side by side; 0 if it backpropagates one."""
        return 0

    @property
    def first_rows(self) -> int:
        """Return the number of examples in the batch on which a replica tries its model."""
        return self.rows


class RecipeRules(Generic[_Config]):
    """The keys of one value of `estimator`. `zoray.step.recipe` has the subclasses.

    Attributes:
        keys: Keys that belong to this estimator alone, each with the nearest key of another one.
        implied_by: Keys that choose this estimator in a file that names none.
        backpropagates: Whether passes differentiate a loss.
    """

    keys: ClassVar[Mapping[str, str | None]] = {}
    implied_by: ClassVar[tuple[str, ...]] = ()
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
    def reward_objective(cls, config: _Config, task: Any) -> Any:
        """Return the `Objective` of a reward task, with its player and its scorers."""
        raise NotImplementedError

    @classmethod
    def used_keys(cls, given: Mapping[str, Any]) -> set[str]:
        """Return which of all estimators' `keys` a run with the given keys reads."""
        return set(cls.keys)

    @classmethod
    def with_early_defaults(cls, given: dict[str, Any]) -> dict[str, Any]:
        """Return the keys with those of this estimator's defaults on which other defaults depend."""
        return given

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return defaults for the given keys. They win over the device's, the trainable's and the task's."""
        return {}

    @classmethod
    def trainable(cls, given: Mapping[str, Any]) -> Any:
        """Return the run file's value of `trainable` with this estimator's defaults; None if neither has one."""
        return given.get("trainable")

    @classmethod
    def loss_for_pairs(cls, given: Mapping[str, Any]) -> str | None:
        """Return the `loss` to fill in if the data turn out to be preference pairs, or None."""
        return None

    @classmethod
    def compiles(cls, config: _Config) -> bool:
        """Return whether this estimator's passes can be compiled."""
        return False

    @classmethod
    def assumed_noise_scale(cls, config: _Config) -> float:
        """Return the size of a step with as much noise as signal, as far as it is known before the run."""
        return math.inf

    @classmethod
    def rate_for_model(cls, config: _Config, hidden_size: Callable[[], int]) -> float | None:
        """Return the learning rate of a run that has none yet, if it follows from the model's width."""
        return None

    @classmethod
    def defaults_after_probe(cls, config: _Config) -> dict[str, Any]:
        """Return other defaults for a run whose head starts from a linear probe. `config` has the usual ones."""
        return {}

    @classmethod
    def warnings(cls, config: _Config) -> list[str]:
        """Return a sentence for each key that is valid, and probably not meant."""
        return []

    @classmethod
    def check(cls, config: _Config) -> None:
        """Raise `invalid` for a run that this estimator cannot train."""


class TrainableRules(Generic[_Config]):
    """The keys of a kind of trainable, and what it means for the rest of a run.

    Attributes:
        section: Class of `trainable: {NAME: {...}}`, whose only field is NAME; None if there are no settings.
        is_adapter: Whether the base weights are frozen, which quantization and `zoray export --adapter` need.
        has_file: Whether the first replica computes something from the data, which the run keeps as core.safetensors.
        is_linear_probe: Whether all steps share their examples, which the frozen model reads once, and the output is
            a logit for each label.
        compiles: Whether long runs on GPUs gain from compiled passes.
        takes_seq2seq: Whether it works with encoder-decoder models.
        chooses_spsa: Whether naming it is enough to train by SPSA, with a method that its `defaults` give.
        trains_tokens: Whether it takes `trainable_tokens`. A run keeps such tokens as core.safetensors.
        trains_scales: Whether it changes the scales of 4-bit weights, which stay packed from checkpoint to export.
        takes_head_start: Whether a new classification head starts from a linear probe (`schema.head_start`).
    """

    section: ClassVar[type[Section] | None] = None
    is_adapter: ClassVar[bool] = False
    has_file: ClassVar[bool] = False
    is_linear_probe: ClassVar[bool] = False
    compiles: ClassVar[bool] = True
    takes_seq2seq: ClassVar[bool] = True
    chooses_spsa: ClassVar[bool] = False
    trains_tokens: ClassVar[bool] = False
    trains_scales: ClassVar[bool] = False
    takes_head_start: ClassVar[bool] = False

    def __init__(self, config: _Config) -> None:
        self.config = config

    @classmethod
    def for_run(cls, config: _Config) -> TrainableRules[_Config]:
        """Return the trainable, in the form that the run's other keys need."""
        return cls(config)

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        return {}

    def check(self) -> None:
        """Raise `invalid` if the run's other keys do not fit."""

    def step_for_classes(self, classes: int) -> dict[str, Any]:
        """Return the default size of a step, for a head that starts from a linear probe with this many classes."""
        return {}

    @property
    def overfits_by_repeating(self) -> bool:
        """Return whether the default learning rate must fall in a run that reads its examples several times."""
        return False

    @property
    def lora_rank(self) -> int | None:
        """Return the largest rank of the trained weights as a LoRA adapter, or None if they have no such form."""
        return None

    @property
    def files(self) -> list[str]:
        """Return the files that replicas read besides the model and the data."""
        return []


class EngineRules(Generic[_Config]):
    """The keys and limits of the engine that runs a model.

    Attributes:
        is_external: Whether another process has the base weights. A replica then has only the adapter, on the CPU.
        title: Name of the engine in messages.
        has_server: Whether each replica starts a server process.
    """

    is_external: ClassVar[bool] = False
    title: ClassVar[str] = "transformers"
    has_server: ClassVar[bool] = False

    def __init__(self, config: _Config) -> None:
        self.config = config

    @classmethod
    def for_run(cls, config: _Config) -> EngineRules[_Config]:
        """Return the engine, in the form that the run's estimator needs."""
        return cls(config)

    def check(self) -> None:
        """Raise `invalid` if the run's other keys do not fit."""
