"""Slopes from a backward pass: z'grad L exactly, for tens of thousands of seeded directions z at once.

For each trained matrix W and each step, the seed gives sign vectors A (rows, p) and B (cols, q). They span p q
directions a_i b_j^T, whose slopes are one small matrix, the sketch C = A^T (dL/dW) B. A pass sends its sketches in
bytes. The coordinator adds them, orthogonalizes each, and commits W <- W - eta A C B^T. New A and B come with every
step, so the sum of the updates has full rank. Nothing is kept from step to step.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Self

from zoray.errors import NumericsError
from zoray.estimators.base import Estimator
from zoray.ledger._header import Header
from zoray.ledger.commits import Ranks, float32, make_commit
from zoray.methods.aggregation import Aggregation, aggregate
from zoray.methods.base import State, total
from zoray.methods.muon import orthogonal_update
from zoray.methods.passes import PassResult
from zoray.methods.step import StepUpdate
from zoray.registry import ESTIMATOR_VARIANTS
from zoray.schema import RunConfig
from zoray.schema.defaults import noise_factor
from zoray.schema.section import invalid

if TYPE_CHECKING:
    from torch import nn

    from zoray.data.base import Task
    from zoray.forward.batch import Batch
    from zoray.replica import Replica

_RATE = 0.022
"""The default learning rate. With SmolLM2-135M, 0.014 learns less of E2E in 30 steps, and as much of TREC in 60."""

_STEPS_AT_FULL_RATE = 60
"""Most of a step is a random walk, which grows as rate * sqrt(steps). So longer runs get a lower rate."""


@dataclass(frozen=True)
class Backprop(Estimator):
    """One backward pass for each few examples.

    Attributes:
        batch_size: examples of a step.
        pass_size: examples of a pass; the last pass has what is left.
        bytes_per_step: most bytes of a commit, and of the result of a pass.
        blocks: backpropagate through so many blocks from the top; None: through all.
        matrices_only: leave embeddings, norms and biases as they are.
        checkpointing: keep only the input of each block, and run the block again in the backward pass.
        seed: of the order of the examples.
        ranks, units: of each trained parameter, from the ledger's header (see `zoray.estimators.sketch_plan`).
        aggregation: see `zoray.methods.aggregation`.
    """

    batch_size: int
    pass_size: int
    bytes_per_step: int
    blocks: int | None = None
    matrices_only: bool = True
    checkpointing: bool = True
    seed: int = 0
    ranks: tuple[Ranks, ...] = ()
    units: tuple[float, ...] = ()
    aggregation: Aggregation = "mean"

    more_passes = "raise batch_size or lower per_pass_batch_size"
    keys: ClassVar[Mapping[str, str | None]] = {
        "batch_size": "per_direction_batch_size",
        "per_pass_batch_size": "directions_per_pass",
        "bytes_per_step": "directions",
        "aggregation": None,
        "backprop_blocks": None,
        "lower_blocks": None,
        "gradient_checkpointing": None,
    }

    @classmethod
    def from_config(cls, config: RunConfig) -> Backprop:
        """This class, or the hybrid with `lower_blocks: spsa`."""
        settings: dict[str, Any] = {
            "batch_size": config.batch_size,
            "pass_size": config.per_pass_batch_size,
            "bytes_per_step": config.bytes_per_step,
            "blocks": config.backprop_blocks,
            "matrices_only": config.trainable == "full",
            "checkpointing": config.gradient_checkpointing,
            "aggregation": config.aggregation,
            "seed": config.seed,
        }
        if config.lower_blocks == "frozen":
            return cls(**settings)
        hybrid: Backprop = ESTIMATOR_VARIANTS["hybrid"](
            **settings, epsilon=config.epsilon, first_rate=config.rate_at(0)
        )
        return hybrid

    @classmethod
    def used_keys(cls, given: Mapping[str, Any]) -> set[str]:
        """The hybrid reads `epsilon` too."""
        return {*cls.keys, "epsilon"} if given.get("lower_blocks") == "spsa" else set(cls.keys)

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """The learning rate, to two digits."""
        rate = _RATE * noise_factor(given.get("max_steps"), _STEPS_AT_FULL_RATE)
        return {"learning_rate": float(f"{rate:.2g}")}

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse what has no gradient, and keys that contradict each other."""
        if not config.task.has_targets:
            what = f"A {config.task.metric.name} has no gradient, so only spsa can train on it."
            raise invalid("estimator", what, "Set estimator to spsa.")
        if config.objective != "loss":
            what = f"The objective {config.objective} has no gradient, so only spsa can train on it."
            raise invalid("estimator", what, "Set estimator to spsa, or leave objective out.")
        if config.aggregation != "mean" and len(config.passes) < 3:
            what = f"aggregation {config.aggregation} needs 3 passes or more, and a step has {len(config.passes)}."
            raise invalid("aggregation", what, "Raise batch_size, or lower per_pass_batch_size.")
        if config.lower_blocks == "spsa" and config.backprop_blocks is None:
            what = "lower_blocks is spsa, but the backward pass goes through all blocks."
            raise invalid("lower_blocks", what, "Set backprop_blocks to the number of top blocks.")
        if not config.gradient_checkpointing and config.memory.kind != "resident":
            what = f"Without gradient_checkpointing a pass keeps all weights, and memory.kind is {config.memory.kind}."
            raise invalid("gradient_checkpointing", what, "Leave gradient_checkpointing out.")

    @property
    def passes(self) -> list[range]:
        """The examples of each pass, as places in the step's batch."""
        places = range(self.batch_size)
        return [places[first : first + self.pass_size] for first in places[:: self.pass_size]]

    @property
    def examples(self) -> int:
        """The step's batch."""
        return self.batch_size

    @property
    def rows(self) -> int:
        """The examples of a pass."""
        return min(self.batch_size, self.pass_size)

    @property
    def pass_sizes(self) -> dict[str, int]:
        """A pass has nothing but examples."""
        return {"per_pass_batch_size": self.rows}

    @property
    def commit_bytes(self) -> int:
        """The budget. Sketches are rectangles, so a commit is a few percent smaller."""
        return self.bytes_per_step

    def describe(self) -> str:
        """Examples and bytes."""
        return f"backprop on {self.batch_size} examples per step, up to {self.bytes_per_step:,} bytes a commit"

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what lies below the top blocks, and with `trainable: full` all but the matrices."""
        from zoray.backward.selection import freeze_all_but_matrices, lower_parameters

        if self.matrices_only:
            freeze_all_but_matrices(model, new)
        for parameter in lower_parameters(model, self.blocks).values():
            parameter.requires_grad_(False)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """One batch of examples of like length. The longest come first, so that replicas end a step together."""
        examples = task.longest_first(task.of_step(self.seed, step, self.batch_size))
        return [task.batch(examples[part * self.pass_size :][: self.pass_size], step)]

    def first_batch(self, task: Task) -> Batch:
        """One short example: finding the model's loss takes all logits of a batch, which no pass needs room for."""
        return task.batch(task.longest_first(task.of_step(self.seed, 0, self.batch_size))[-1:])

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Share the bytes among the parameters, and try a backward pass."""
        from zoray.estimators.sketch_plan import plan_sketches

        ranks, units = plan_sketches(replica, self.bytes_per_step, self._without_sketch(replica))
        replica.sketcher(batch).check(batch, ranks, self.checkpointing)
        return {"sketches": [[*pair, unit] for pair, unit in zip(ranks, units, strict=True)]}

    def for_ledger(self, header: Header) -> Self:
        """With the ranks and units that the run began with."""
        ranks = tuple((left, right) for left, right, _ in header["sketches"])
        return replace(self, ranks=ranks, units=tuple(unit for *_, unit in header["sketches"]))

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        """The sketches of the gradient of the batch's summed loss."""
        (batch,) = batches
        loss, sketches = replica.sketcher(batch).run(step, batch, self.ranks, self.checkpointing)
        return PassResult((), 0.0, float32(loss), sketches=sketches)

    def decide(
        self,
        step: int,
        results: Sequence[PassResult],
        *,
        learning_rate: float,
        previous: bytes,
        weight_decay: float = 0.0,
        state: State = (),
    ) -> StepUpdate:
        """Add the passes, and orthogonalize each sketch. A pass whose loss or gradient is not finite is left out."""
        usable = [(result.loss, result.sketches) for result in results if result.sketches and result.sketches.targets]
        targets = sum(sketches.targets for _, sketches in usable)
        loss = total([mean * sketches.targets for mean, sketches in usable]) / targets if usable else math.nan
        summed, outliers = aggregate([sketches for _, sketches in usable], self.ranks, self.aggregation)
        update = orthogonal_update(summed, self.ranks, [learning_rate * unit for unit in self.units])
        if not all(map(math.isfinite, update.etas)):
            what = f"step {step} would scale its update by more than a float32 holds"
            raise NumericsError(what, where="learning_rate", advice="lower it")
        decay = float32(1.0 - learning_rate * weight_decay) if usable else 1.0
        commit = make_commit(step, 0.0, decay, float32(loss), (), previous, sketches=update)
        slopes = summed * (1 / targets if usable else math.nan)
        return StepUpdate(commit, slopes, share_left_out=1 - len(usable) / len(results), outliers=outliers)

    def _without_sketch(self, replica: Replica) -> set[str]:
        """Names of the trained parameters that the backward pass does not reach."""
        return set()
