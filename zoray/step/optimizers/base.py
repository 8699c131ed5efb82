"""The interface of an optimizer, and the optimizer of SPSA."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Self

from zoray.schema import RunConfig
from zoray.schema.backprop import OptimizerClass
from zoray.shards.optimizer_state import OptimizerState
from zoray.spsa.methods.base import Method
from zoray.spsa.methods.probes import ProbeResult, StepUpdate, decide_commit
from zoray.step.codecs.base import Aggregation, GradientCodec, StepScale
from zoray.step.records import Step, StepGradient

if TYPE_CHECKING:
    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Layout


class Optimizer[Combined](ABC):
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


class GradientOptimizer[Values](Optimizer[StepGradient[Values]], OptimizerClass):
    """An optimizer of backward passes, as the key `optimizer` names one. It chooses the codec that it needs."""

    keys: ClassVar[tuple[str, ...]]
    is_elementwise: ClassVar[bool]
    fast_passes: ClassVar[bool]

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        """Return the optimizer of a run. By default, it has no settings."""
        return cls()

    @abstractmethod
    def describe(self, budget: int) -> str:
        """Describe what a step sends, in a few words. `budget` is the key `bytes_per_step`."""

    @abstractmethod
    def make_codec(self, budget: int, aggregation: Aggregation, loss: StepScale) -> GradientCodec[Values]:
        """Return the codec whose result `commit` takes."""
