"""SPSA: the slope (projected gradient) along a random direction z, from the difference of two losses (Spall 1992).

The two-sided slope is (L(theta + eps z) - L(theta - eps z)) / (2 eps). The one-sided slope is
(L(theta + eps z) - L(theta)) / eps, and all directions of a step share L(theta) (Dang et al. 2025).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

from zoray.ledger.header import Prepared, TreeUse
from zoray.spsa.methods.probes import ProbeResult
from zoray.step.gradients.base import Data, Estimator
from zoray.step.records import Work
from zoray.step.rollouts.source import Source

if TYPE_CHECKING:
    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica


@dataclass(frozen=True)
class Spsa(Estimator["Batch", list[ProbeResult]]):
    """The zeroth-order estimator: it measures slopes without a backward pass.

    Attributes:
        epsilon: Size of the perturbation, by which each trained weight moves.
        curvature: Whether to also measure z'Hz, with the Hessian H, along a step's first direction. That takes one more
            loss.
        wanted_tree: Which work of a new run may compute a shared prefix once.
        prefix_tree: Which work does, from the ledger's header.
    """

    epsilon: float = 1e-3
    one_sided: bool = False
    curvature: bool = False
    wanted_tree: TreeUse | None = field(default=None, kw_only=True)
    prefix_tree: TreeUse | None = field(default=None, kw_only=True)

    sweeps_passes = True
    sweeps_evaluations = True
    takes_kernels = True
    replays = True

    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Run the replica's self-check, which chooses how perturbed forwards run."""
        replica.run_self_check(data.first())
        has_tree = replica.probers.follows_trees
        return {"prefix_tree": self.wanted_tree} if self.wanted_tree and has_tree else {}

    def for_ledger(self, header: Prepared) -> Self:
        return replace(self, prefix_tree=header["prefix_tree"]) if "prefix_tree" in header else self

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        replica.shares_prefixes = self.prefix_tree is not None
        return replica.evaluate(batch)

    def measure(self, replica: Replica, work: Work, source: Source[Batch]) -> list[ProbeResult]:
        """Return the slope along each direction.

        `source` is not used. In a run with rewards, the replica's objective generates completions at the perturbed
        weights.
        """
        replica.shares_prefixes = self.prefix_tree == "all"
        return self.probes(replica, work.step, work.members, work.batches)

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction, on its batch."""
        curvature = self.curvature and directions[0] == 0
        return replica.run_pass(step, directions, batches, self.epsilon, one_sided=self.one_sided, curvature=curvature)

    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        """Run one unperturbed forward on as many rows as the pass has: each batch twice, or once if one-sided."""
        import torch

        from zoray.model.forward.batch import join_batches

        rows = join_batches([*batches] * (1 if self.one_sided else 2))
        if replica.objective.generates:
            replica.evaluate(rows)
        else:
            losses = replica.loss_function(rows)
            with torch.no_grad(), replica.memory.forwards():
                losses(rows)
        return "forward passes"
