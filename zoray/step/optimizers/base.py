"""The interface of an optimizer, and the optimizer of SPSA."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self

from zoray.schema import RunConfig
from zoray.shards.optimizer_state import OptimizerState
from zoray.spsa.methods.base import Method
from zoray.spsa.methods.probes import ProbeResult, StepUpdate, decide_commit
from zoray.step.codecs.base import Aggregation, Combined, GradientCodec, StepScale
from zoray.step.records import Step, StepGradient, Values

if TYPE_CHECKING:
    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Layout


class Optimizer(ABC, Generic[Combined]):
    """Makes the commit of a step, and the object with which replicas apply it. It is immutable."""

    @abstractmethod
    def commit(self, step: Step, combined: Combined) -> StepUpdate:
        """Return the commit of a step. It must have the same bits on any machine, and one size for each batch.

        Raises:
            NumericsError: The update is too large for float32.
        """

    def rate_factor(self, gain: float) -> float:
        """Return the factor of the learning rate in a step that does the work of `gain` steps of the first size.

        The root suits an optimizer that normalizes its gradient, as Adam and Muon do (Malladi et al. 2022).
        """
        return math.sqrt(gain)

    def check_layout(self, layout: Layout) -> None:
        """Raise ConfigError if it cannot train parameters of these shapes."""

    def make_state(self, memory: WeightStore) -> OptimizerState:
        """Return the object that applies commits on a replica, at step 0. It is the `optimizer` of a `Replica`."""
        return OptimizerState()

    def memory_bytes(self, weights: int) -> int:
        """Return the approximate memory that it takes in each process, for a number of trained weights."""
        return 0


@dataclass(frozen=True)
class MethodOptimizer(Optimizer[list[ProbeResult]]):
    """Lets a method turn the slopes of SPSA into coefficients."""

    method: Method

    def rate_factor(self, gain: float) -> float:
        return self.method.rate_factor(gain)

    def commit(self, step: Step, combined: list[ProbeResult]) -> StepUpdate:
        """Commit one coefficient for each direction."""
        return decide_commit(
            step.number,
            combined,
            directions=len(combined),
            learning_rate=step.learning_rate,
            previous=step.previous,
            weight_decay=step.weight_decay,
            method=self.method,
            state=step.state,
            gain=step.gain,
            ahead=step.stride.ahead,
        )


class GradientOptimizer(Optimizer[StepGradient[Values]]):
    """An optimizer of backward passes, as the key `optimizer` names one. It chooses the codec that it needs.

    Attributes:
        keys: Keys of the run file that belong to this optimizer alone.
        fast_passes: Whether passes may pack rows and fuse adapters, which changes the last bits of a gradient.
    """

    keys: ClassVar[tuple[str, ...]] = ()
    fast_passes: ClassVar[bool] = True

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        """Return the optimizer of a run. By default, it has no settings."""
        return cls()

    @classmethod
    def trainable(cls, given: Any) -> Any:
        """Return the run file's value of `trainable` with this optimizer's defaults. It is None if there is none."""
        return given

    @classmethod
    @abstractmethod
    def default_rate(cls, given: Mapping[str, Any], hidden_size: int | None = None) -> float | None:
        """Return the default learning rate for a run's keys, which are not checked yet.

        If that is None, it is called again with the checked keys and the model's hidden size.
        """

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Raise `invalid` for a run that this optimizer cannot train."""

    @classmethod
    def defaults_after_probe(cls, config: RunConfig) -> dict[str, Any]:
        """Return other defaults for a run whose head starts from a linear probe. `config` has the usual ones."""
        return {}

    @classmethod
    def warnings(cls, config: RunConfig) -> list[str]:
        """Return a sentence for each key that is valid, and probably not meant."""
        return []

    @abstractmethod
    def describe(self, budget: int) -> str:
        """Describe what a step sends, in a few words. `budget` is the key `bytes_per_step`."""

    @abstractmethod
    def make_codec(self, budget: int, aggregation: Aggregation, loss: StepScale) -> GradientCodec[Values]:
        """Return the codec whose result `commit` takes."""
