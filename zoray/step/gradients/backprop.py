"""The first-order estimator: the gradient of a pass (micro-batch), from one backward pass.

The codec decides how much of each matrix's gradient is kept: all of it for AdamW, or a low-rank sketch for Muon.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from typing import TYPE_CHECKING, Self

from zoray.ledger.commits import Ranks
from zoray.ledger.header import Prepared, recorded_ranks
from zoray.step.gradients.base import Data, Estimator
from zoray.step.gradients.dpo import Dpo
from zoray.step.gradients.losses import Likelihood, Loss
from zoray.step.records import Gradient, Work
from zoray.step.rollouts.source import Source
from zoray.system.devices import out_of_memory
from zoray.system.progress import expect_forwards

if TYPE_CHECKING:
    from torch import nn

    from zoray.model.backward.runner import BackwardRunner
    from zoray.model.backward.taps import Taps
    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica

_TRIAL_FORWARDS = 11
_TRIAL_FORWARDS_WITH_STORE = 16
"""Usual numbers of forwards in the self-check, with resident and with streamed or sharded weights, to show progress."""


@dataclass(frozen=True)
class Backprop[Samples](Estimator[Samples, Gradient]):
    """Backpropagates a loss. Activation checkpointing does not change a bit of the result.

    Attributes:
        fused: Whether passes may pack rows and fuse adapters, which changes the last bits of a gradient.
        blocks: Number of top transformer blocks that the backward pass goes through, or None for all.
        matrices_only: Whether embeddings, norms and biases are frozen.
        checkpointing: Whether a block keeps only its input, and runs again in the backward pass.
        memory_share: Fraction of the free memory below which a pass's activations are kept without checkpointing.
        blocks_by_lists: Whether the run has `Trait.LISTED_BLOCKS`.
        ranks: Shape of each trained parameter's sketch, from the ledger's header.
        packed: Whether the rows of a pass are packed into one sequence, without padding; from the ledger's header.
        wants_tree: Whether a new run may compute a prefix once that the rows of a batch share, where that pays.
        prefix_tree: Whether it does; from the ledger's header.
        may_overlap: Whether the run's loss and its limit on tokens allow `overlaps_passes`.
    """

    loss: Loss[Samples]
    fused: bool = True
    blocks: int | None = None
    matrices_only: bool = False
    checkpointing: bool = True
    memory_share: float = 0.0
    blocks_by_lists: bool = False
    ranks: tuple[Ranks, ...] = ()
    packed: bool = False
    wants_tree: bool = False
    prefix_tree: bool = False
    may_overlap: bool = field(default=False, kw_only=True)

    sweeps_evaluations = True

    @property
    def overlaps_passes(self) -> bool:
        return self.may_overlap and type(self) is Backprop

    @property
    def takes_kernels(self) -> bool:
        return self.fused

    @property
    def replays(self) -> bool:
        return type(self.loss) in (Likelihood, Dpo)

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze the parameters below the top `blocks`. With `matrices_only`, also freeze all but the matrices."""
        from zoray.model.backward.selection import freeze_all_but_matrices, lower_parameters

        if self.matrices_only:
            freeze_all_but_matrices(model, new)
        for parameter in lower_parameters(model, self.blocks, self.blocks_by_lists).values():
            parameter.requires_grad_(False)

    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Find out whether rows can be packed, and try a backward pass, unless a recorded self-check has done so."""
        batch = data.first()
        runner = self._confirmed_runner(replica, batch) or self._tried_runner(replica, batch, header)
        prepared: Prepared = {"packed": runner.packed} if self.fused else {}
        if replica.probers.follows_trees:
            prepared["prefix_tree"] = "all"
        return prepared

    def _tried_runner(self, replica: Replica, batch: Batch, header: Prepared) -> BackwardRunner:
        from zoray.generation.self_check import follows_trees
        from zoray.model.forward.self_check.findings import Findings

        expect_forwards(_TRIAL_FORWARDS if replica.memory.takes_turns is False else _TRIAL_FORWARDS_WITH_STORE)
        runner = self.set_up(replica.backward_runner(batch))
        if self.fused:
            runner.packed = runner.can_pack(batch, follows_trees)
        runner.check(batch, recorded_ranks(header), self.checkpointing and not self.has_room(runner, batch))
        replica.probers.follows_trees = self.wants_tree and runner.can_follow_trees(batch)
        answers = {"packed": runner.packed, "follows_trees": replica.probers.follows_trees}
        replica.probers.new_findings = Findings.of(replica.loss_function(batch), replica.memory, **answers)
        return runner

    def _confirmed_runner(self, replica: Replica, batch: Batch) -> BackwardRunner | None:
        """Set up the runner from an earlier replica's self-check. Return None if there is none, or it fails here."""
        from zoray.model.backward.runner import BackwardRunner

        findings = replica.probers.recorded_findings
        if findings is None or findings.packed is None:
            return None
        recorded = replace(self, packed=findings.packed)
        losses = findings.model_loss(replica.model)
        trial = recorded.set_up(BackwardRunner(replica.model, replica.memory, losses, replica.objective))

        def of_pass(rows: Batch) -> RowLosses:
            with trial.inference() as losses_of:
                return losses_of(rows)

        if not findings.hold_for_backprop(replica.model, of_pass, batch, replica.memory):
            return None
        replica.probers.follows_trees = findings.follows_trees
        return recorded.set_up(replica.backward_runner(batch, losses))

    def for_ledger(self, header: Prepared) -> Self:
        packed = header.get("packed", False)
        return replace(self, ranks=recorded_ranks(header), packed=packed, prefix_tree="prefix_tree" in header)

    def measure(self, replica: Replica, work: Work, source: Source[Samples]) -> Gradient:
        from zoray.shards.overlap import Stage, wait_for_stage

        (batch,) = work.batches
        wait_for_stage(
            Stage.FORWARD, lambda: self.set_up(replica.prepared_runner).pass_bytes(batch, self.checkpointing)
        )
        return self.gradient(replica, work.step, source, batch)

    def gradient(self, replica: Replica, step: int, source: Source[Samples], batch: Batch) -> Gradient:
        """Get a batch's samples from the source, and return the gradient of their loss.

        If the samples do not fit into memory, they run in parts, whose gradients are added.
        """
        of_part = partial(self._of_samples, self.set_up(replica.prepared_runner), step, source)
        return reduce(Gradient.plus, source.in_parts(replica, step, batch, of_part))

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of an eval batch, with the same packing and fused adapters as in training."""
        if not (self.fused or self.prefix_tree or self.has_own_evaluation):
            return replica.evaluate(batch)
        self.set_up(replica.backward_runner(batch))
        return self.loss.evaluate(replica, batch)

    @property
    def has_own_evaluation(self) -> bool:
        return self.loss.has_own_evaluation

    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        """Run a whole backward pass, but compute only the lowest parameter's gradient, which makes it go that deep."""
        ranks = dict(zip((spec.name for spec in replica.layout.specs), self.ranks, strict=True))
        lowest = next(name for name, _ in replica.model.named_parameters() if all(ranks.get(name, (0, 0))))
        only_lowest = [pair if name == lowest else (0, 0) for name, pair in ranks.items()]
        replica.backward_runner(batches[0]).backward(0, batches[0], only_lowest, self.checkpointing)
        return "forward and backward passes"

    def set_up(self, runner: BackwardRunner) -> BackwardRunner:
        """Copy this estimator's settings for fusing and packing to a replica's runner, and return the runner."""
        runner.fused = self.fused
        runner.as_tree = self.loss.shares_prompts
        runner.packed = self.packed
        runner.shares_prefixes = self.prefix_tree
        return runner

    def has_room(self, runner: BackwardRunner, batch: Batch) -> bool:
        """Return whether a batch can go without checkpointing."""
        return self._room(runner, batch) >= 1

    def _room(self, runner: BackwardRunner, batch: Batch) -> float:
        """Return how many times the batch's activations fit into this replica's share of the free memory."""
        return self.memory_share and self.memory_share * runner.headroom.times_free(batch, runner.saved_share(batch))

    def _of_samples(self, runner: BackwardRunner, step: int, source: Source[Samples], samples: Samples) -> Gradient:
        inputs = source.inputs(samples)
        room = self._room(runner, inputs) if inputs else 0.0
        if room >= 1:
            # Graphs keep their memory, so there must be as much again for a pass that is not replayed.
            replays = runner.can_replay(self.ranks) and room >= 2
            try:
                return self._backward(runner, step, samples, inputs, checkpointing=False, replays=replays)
            except (MemoryError, RuntimeError) as error:
                if not out_of_memory(error):
                    raise
                runner.headroom.did_not_fit(inputs, runner.saved_share(inputs))
        return self._backward(runner, step, samples, inputs, self.checkpointing, runner.can_replay(self.ranks))

    def _backward(
        self, runner: BackwardRunner, step: int, samples: Samples, inputs: Batch, checkpointing: bool, replays: bool
    ) -> Gradient:
        def run() -> Gradient:
            # Each attempt gets new gradient buffers (`Taps`), so a failed attempt leaves no partial gradient.
            if replays:
                return runner.replay(step, self.ranks, checkpointing, self._backpropagate, samples, inputs)
            with runner.recording(step, runner.device, self.ranks, checkpointing) as (forward, taps):
                return self._backpropagate(forward, taps, samples)

        return runner.determinism.run(runner.device, run)

    def _backpropagate(self, forward: Callable[[Batch], RowLosses], taps: Taps, samples: Samples) -> Gradient:
        loss = self.loss.compute(forward, samples)
        if loss.total.requires_grad or not loss.is_zero:
            taps.backward(loss.total)
        return Gradient(taps.sketches, loss.reported, loss.targets, loss.is_zero, loss.spread)
