"""The probers of one replica, each of which is made by a self-check when it is first needed."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from torch import nn

from zoray.errors import RunError
from zoray.model.forward.batch import Batch
from zoray.model.forward.loss import LossFunction
from zoray.model.forward.objective import Objective
from zoray.model.forward.perturbed_model import PerturbedModel
from zoray.model.forward.prober import Losses, Prober
from zoray.model.forward.self_check import SelfCheck, evaluator, follow_findings, run_self_check, run_trials
from zoray.model.forward.self_check.findings import Findings
from zoray.shards.base import WeightStore
from zoray.spsa.directions import Directions

MakeProber = Callable[[nn.Module, Directions, Objective], Any]
"""Factory of a stand-in for `Prober`, with its `losses` and `evaluate`. It runs the model elsewhere, as in vLLM."""


@dataclass(eq=False)
class Probers:
    """Runs a model's self-check, and keeps what it has found: the fastest correct ways to run the model.

    Attributes:
        known_by_row: `SelfCheck.by_row` of another replica, which saves a trial.
        recorded_findings: The self-check of an earlier replica on the same platform, which is only confirmed.
        new_findings: This replica's own self-check, for later replicas.
        follows_trees: Whether the self-check has found that rows with a shared prefix can run as a tree.
        result: What the self-check of perturbed forwards has found, or None if the estimator needs none.
        checked: The prober for perturbed forwards, once that self-check has run.
    """

    model: nn.Module
    directions: Directions
    memory: WeightStore
    objective: Objective
    loss: LossFunction | None = None
    engine: MakeProber | None = None
    known_by_row: bool | None = field(default=None, init=False)
    recorded_findings: Findings | None = field(default=None, init=False)
    new_findings: Findings | None = field(default=None, init=False)
    follows_trees: bool = field(default=False, init=False)
    result: SelfCheck | None = field(default=None, init=False)
    checked: Prober | None = field(default=None, init=False)
    _evaluator: Prober | None = field(default=None, init=False)
    _repeat: Callable[..., tuple[Prober, SelfCheck]] | None = field(default=None, init=False)

    def check(self, batch: Batch, perturbed: Collection[str] | None = None) -> SelfCheck:
        """Run the self-check of perturbed forwards on a batch. `Replica.run_self_check` explains the arguments."""
        layout = self.directions.layout
        specs = tuple(spec for spec in layout.specs if perturbed is None or spec.name in perturbed)
        directions = Directions(replace(layout, specs=specs), self.directions.run_seed)
        if self.engine is not None:
            self.checked = self.engine(self.model, directions, self.objective)
            self.result = SelfCheck(by_row=True, chunked=False, shifted=True)
            return self.result
        subject = (self.model, directions, batch, self.loss, self.objective)
        findings = self.recorded_findings if perturbed is None else None
        with self.memory.forwards(first=True):
            if findings is None or not findings.hold_for_spsa(self.model, directions, batch, self.memory):
                findings = run_trials(*subject, self.known_by_row, self.memory)
                self.new_findings = findings if perturbed is None else None
        self.checked, self.result = follow_findings(*subject, findings)
        self.follows_trees = findings.follows_trees
        self._repeat = partial(run_self_check, *subject, memory=self.memory)
        return self.result

    def adopt(self, by_row: bool | None) -> bool:
        """Let directions share a forward or not, as a run has recorded. Return whether that is a change.

        Raises:
            RunError: The run's directions share a forward, and this replica cannot run the model like that.
        """
        if self.result is None or self._repeat is None or by_row in (None, self.result.by_row):
            return False
        with self.memory.forwards(first=True):
            self.checked, self.result = self._repeat(by_row=by_row)
        if self.result.by_row != by_row:
            what = f"The run's directions share a forward, but on this replica {self.result.reasons[0]}."
            raise RunError(what, where="self-check", advice="install the versions of the libraries that the run had")
        how = "directions share a forward" if by_row else "each direction and sign takes a forward"
        logging.getLogger(__name__).warning("a replica's self-check differs from the run's, which it follows: %s", how)
        return True

    def perturbed(self, batch: Batch) -> Prober:
        """Return the prober for perturbed forwards. If the self-check has not run yet, run it on this batch."""
        if self.checked is None:
            self.check(batch)
        assert self.checked is not None
        return self.checked

    def unperturbed(self, batch: Batch) -> Prober:
        """Return a prober for unperturbed forwards. Without SPSA's, make one that needs a shorter self-check."""
        if self.checked is None and self._evaluator is None and self.engine is None:
            with self.memory.forwards(first=True):
                self._evaluator = evaluator(self.model, self.directions, batch, self.loss, self.objective, self.memory)
        return self.checked or self._evaluator or self.perturbed(batch)

    def use_losses(self, losses: Losses) -> None:
        """Take the model's loss function, which is known already, and so save the self-check of `unperturbed`."""
        if self._evaluator is None:
            self._evaluator = Prober(PerturbedModel(self.model, self.directions), losses)
            self._evaluator.objective = self.objective
