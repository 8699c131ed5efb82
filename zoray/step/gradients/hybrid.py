"""Hybrid order: a backward pass through the top blocks, and SPSA for the blocks below them (as in ElasticZO and HOSL).

Each pass also tries one direction of the lower blocks on its examples. That takes two more forward passes, and no
activation of those blocks is kept. Every stage here is the pair of the two kinds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from zoray.ledger.commits import make_commit
from zoray.ledger.header import Prepared
from zoray.spsa.methods.curvature import Curvature
from zoray.spsa.methods.probes import ProbeResult, StepUpdate
from zoray.step.codecs.base import GradientCodec, WrappingCodec
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.gradients.backprop import Backprop
from zoray.step.gradients.base import Data, Estimator
from zoray.step.gradients.spsa import Spsa
from zoray.step.optimizers.base import MethodOptimizer, Optimizer
from zoray.step.records import Gradient, PassResult, Step, StepGradient, Work
from zoray.step.rollouts.source import Source

if TYPE_CHECKING:
    from torch import nn

    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica

Probes = list[ProbeResult]


@dataclass(frozen=True)
class Hybrid[Samples](Estimator[Samples, tuple[Gradient, Probes]]):
    """Measures the top blocks with `upper`, and those below with `lower`."""

    upper: Backprop[Samples]
    lower: Spsa

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what `upper` would, except for the lower blocks."""
        replace(self.upper, blocks=None).narrow(model, new)

    def unreached(self, replica: Replica) -> set[str]:
        from zoray.model.backward.selection import lower_parameters

        return set(lower_parameters(replica.model, self.upper.blocks, self.upper.blocks_by_lists))

    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        replica.run_self_check(data.first(), perturbed=self.unreached(replica))
        return self.upper.prepare(replica, data, header)

    def for_ledger(self, header: Prepared) -> Self:
        return replace(self, upper=self.upper.for_ledger(header))

    def measure(self, replica: Replica, work: Work, source: Source[Samples]) -> tuple[Gradient, Probes]:
        """Return the sketches of the top blocks, and the slope of the pass's direction."""
        gradient = self.upper.measure(replica, work, source)
        return gradient, self.lower.probes(replica, work.step, [work.part], work.batches)

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        return self.upper.evaluate(replica, batch)

    @property
    def has_own_evaluation(self) -> bool:
        return self.upper.has_own_evaluation

    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        return self.upper.plain_pass(replica, batches)


class HybridCodec[Values](
    WrappingCodec[tuple[Gradient, Probes], tuple[StepGradient[Values], Probes], GradientCodec[Values]]
):
    """Sends the sketches and the one slope in one message. The budget of the sketches leaves room for the slopes."""

    def encode(self, replica: Replica, step: int, measured: tuple[Gradient, Probes]) -> PassResult:
        """Round both parts. The loss is that of the backward pass."""
        gradient, probes = measured
        upper = self.inner.encode(replica, step, gradient)
        return replace(PassResult.of(probes), loss=upper.loss, sketches=upper.sketches)

    def defect(self, result: PassResult, members: range) -> str | None:
        lower = ScalarCodec(1).defect(replace(result, sketches=None), range(1))
        return lower or self.inner.defect(replace(result, slopes=()), members)

    def combine(
        self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()
    ) -> tuple[StepGradient[Values], Probes]:
        return self.inner.combine(step, results, shares), ScalarCodec(len(results)).combine(step, results, shares)

    def signal_share(self, combined: tuple[StepGradient[Values], Probes]) -> float:
        """Return the share of signal in the top blocks' gradient."""
        return self.inner.signal_share(combined[0])


@dataclass(frozen=True)
class HybridOptimizer[Values](Optimizer[tuple[StepGradient[Values], Probes]]):
    """`upper` for the top blocks, and the method `curvature` below them.

    Attributes:
        first_rate: The run's peak learning rate. The lower blocks have their method's default, on the same schedule.
    """

    upper: Optimizer[StepGradient[Values]]
    first_rate: float

    def rate_factor(self, gain: float) -> float:
        return self.upper.rate_factor(gain)

    def commit(self, step: Step, combined: tuple[StepGradient[Values], Probes]) -> StepUpdate:
        gradient, probes = combined
        upper = self.upper.commit(step._replace(state=()), gradient)
        scheduled = step.learning_rate / self.rate_factor(step.gain)
        rate = Curvature.default_learning_rate * scheduled / self.first_rate if self.first_rate else 0.0
        lower_step = step._replace(learning_rate=rate, weight_decay=0.0)
        lower = MethodOptimizer(Curvature()).commit(lower_step, probes).commit
        commit = make_commit(
            step.number,
            lower.eta,
            upper.commit.decay,
            upper.commit.loss,
            lower.coefficients,
            step.previous,
            lower.method_state,
            sketches=upper.commit.sketches,
        )
        return replace(upper, commit=commit)
