"""Slopes from a backward pass: z'grad L exactly, for tens of thousands of seeded directions z at once.

This class divides a step into passes, and runs them. Its two parts say the rest: a loss (`zoray.losses`) what is
backpropagated, and an optimizer (`zoray.optimizers`) what is sent and committed.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Self

from zoray.devices import out_of_memory
from zoray.estimators._backprop_parts import default_rate, loss_class, loss_name, optimizer_class
from zoray.estimators._repeats import step_batches
from zoray.estimators.base import Estimator
from zoray.ledger._header import Header
from zoray.ledger.commits import Ranks, float32
from zoray.losses.base import Loss, PassLoss
from zoray.losses.likelihood import Likelihood
from zoray.losses.policy_gradient import PolicyGradient
from zoray.methods.aggregation import Aggregation
from zoray.methods.base import State, total
from zoray.methods.passes import NOT_FINITE, PassResult, PassSketches
from zoray.methods.step import StepUpdate
from zoray.optimizers.base import Optimizer, Plan, Step
from zoray.optimizers.muon import Muon
from zoray.registry import ESTIMATOR_VARIANTS, LOSSES, OPTIMIZERS
from zoray.schema import RunConfig
from zoray.schema.section import invalid

if TYPE_CHECKING:
    from torch import nn

    from zoray.backward.sketcher import Sketcher
    from zoray.backward.taps import Taps
    from zoray.data.base import Task
    from zoray.forward.batch import Batch
    from zoray.forward.loss import RowLosses
    from zoray.forward.objective import Objective
    from zoray.memory.base import WeightStore
    from zoray.replica import Replica
    from zoray.update._optimizer_state import OptimizerState


@dataclass(frozen=True)
class Backprop(Estimator):
    """Runs one backward pass for each few examples.

    Attributes:
        batch_size: counts the examples of a step.
        pass_size: counts the examples of a pass; the last pass has what is left.
        bytes_per_step: limits a commit of sketches, and the result of a pass.
        blocks: stops the backward pass after so many blocks from the top; None goes through all.
        matrices_only: leaves embeddings, norms and biases as they are.
        checkpointing: keeps only the input of each block, and runs the block again in the backward pass.
        seed: seeds the shuffle.
        ranks, units: are the optimizer's `Plan`, from the ledger's header.
        aggregation: says how passes are combined (see `zoray.methods.aggregation`).
        memory_share: spares a pass the checkpointing if its activations take at most this share of the free memory.
        packed: runs the rows of a pass as one; from the ledger's header.
        balanced: gives all passes about equally many tokens, which suits packed rows.
        model_rules: is the run's key of that name, which decides what a block is.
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
    _: KW_ONLY  # the fields of `Hybrid` follow here in positional calls
    optimizer: Optimizer = field(default_factory=Muon)
    loss: Loss = field(default_factory=Likelihood)
    memory_share: float = 0.0
    packed: bool = False
    balanced: bool = False
    model_rules: int = 3

    _backpropagates = True
    more_passes = "raise batch_size or lower per_pass_batch_size"
    keys: ClassVar[Mapping[str, str | None]] = {
        "batch_size": "per_direction_batch_size",
        "per_pass_batch_size": "directions_per_pass",
        "bytes_per_step": "directions",
        "aggregation": None,
        "backprop_blocks": None,
        "lower_blocks": None,
        "gradient_checkpointing": None,
        "optimizer": "method",
        "loss": "objective",
        "warmup_steps": None,
        "warmup_ratio": None,
        "slope_bits": None,
        "max_grad_norm": None,
        "adam_beta1": None,
        "adam_beta2": None,
        "adam_epsilon": None,
        "beta": None,
        "scale_rewards": None,
        "mask_truncated_completions": None,
    }

    @classmethod
    def from_config(cls, config: RunConfig) -> Backprop:
        """Return this class, or the variant that `lower_blocks` or `privacy` asks for."""
        optimizer = optimizer_class(vars(config)).from_config(config)
        settings: dict[str, Any] = {
            "batch_size": config.batch_size,
            "pass_size": config.per_pass_batch_size,
            "bytes_per_step": config.bytes_per_step,
            "blocks": config.backprop_blocks,
            "model_rules": config.model_rules,
            "matrices_only": config.trainable == "full",
            "checkpointing": bool(config.gradient_checkpointing),
            "aggregation": config.aggregation,
            "seed": config.seed,
            "optimizer": optimizer,
            "balanced": optimizer.fast_passes and config.task.architecture == "causal",
            "loss": loss_class(vars(config)).from_config(config),
            "memory_share": _memory_share(config),
        }
        if config.privacy:
            variant = "private_probe" if config.trainable_rule.is_linear_probe else "private_backprop"
            private: Backprop = ESTIMATOR_VARIANTS[variant](**settings)
            return private
        if config.lower_blocks == "frozen":
            return cls(**settings)
        hybrid: Backprop = ESTIMATOR_VARIANTS["hybrid"](**settings, epsilon=config.epsilon, first_rate=config.peak_rate)
        return hybrid

    @classmethod
    def used_keys(cls, given: Mapping[str, Any]) -> set[str]:
        """Leave out the keys of other optimizers and losses. The hybrid reads `epsilon` too."""
        of_parts = {key for part in (*OPTIMIZERS.values(), *LOSSES.values()) for key in part.keys}
        used = cls.keys.keys() - of_parts | {*optimizer_class(given).keys, *loss_class(given).keys}
        return used | {"epsilon"} if given.get("lower_blocks") == "spsa" else used

    @classmethod
    def trainable(cls, given: Mapping[str, Any]) -> Any:
        """Ask the optimizer."""
        return optimizer_class(given).trainable(given.get("trainable"))

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the loss, and the learning rate, which is None if it depends on the model."""
        return {"loss": loss_name(given), "learning_rate": default_rate(given)}

    @classmethod
    def rate_for_model(cls, config: RunConfig, hidden_size: Callable[[], int]) -> float | None:
        """Ask the optimizer."""
        return default_rate(vars(config), hidden_size())

    @classmethod
    def warnings(cls, config: RunConfig) -> list[str]:
        """Ask the optimizer."""
        return optimizer_class(vars(config)).warnings(config)

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse what the loss or the optimizer cannot train, and keys that contradict each other."""
        loss_class(vars(config)).check(config)
        optimizer_class(vars(config)).check(config)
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
        """Return the examples of each pass, as places in the step's batch."""
        places = range(self.batch_size)
        return [places[first : first + self.pass_size] for first in places[:: self.pass_size]]

    @property
    def examples(self) -> int:
        """Return the size of the step's batch."""
        return self.batch_size

    @property
    def rows(self) -> int:
        """Return the number of examples in a pass."""
        return min(self.batch_size, self.pass_size)

    @property
    def pass_sizes(self) -> dict[str, int]:
        """Return the one key that makes a pass smaller, with its value."""
        return {"per_pass_batch_size": self.rows}

    @property
    def commit_bytes(self) -> int:
        """Return the size of a commit. If it depends on the trained weights, it is known after `for_ledger`."""
        return self.commit_bytes_for(sum(rows * cols for rows, cols in self.ranks))

    def commit_bytes_for(self, weights: int) -> int:
        """Ask the optimizer."""
        return self.optimizer.commit_bytes(self.bytes_per_step, weights)

    def optimizer_bytes(self, weights: int) -> int:
        """Ask the optimizer."""
        return self.optimizer.memory_bytes(weights)

    @property
    def slope_bits(self) -> int | None:
        """Ask the optimizer."""
        return self.optimizer.slope_bits

    def describe(self) -> str:
        """Name the examples of a step, and what it sends."""
        return f"backprop on {self.batch_size} examples per step, {self.optimizer.describe(self.bytes_per_step)}"

    def make_state(self, memory: WeightStore) -> OptimizerState | None:
        """Ask the optimizer."""
        return self.optimizer.make_state(memory)

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what lies below the top blocks, and with `trainable: full` all but the matrices."""
        from zoray.backward.selection import freeze_all_but_matrices, lower_parameters

        if self.matrices_only:
            freeze_all_but_matrices(model, new)
        for parameter in lower_parameters(model, self.blocks, self.model_rules).values():
            parameter.requires_grad_(False)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return one batch. Unless passes are balanced, its examples are of like length, the longest in pass 0."""
        examples = task.longest_first(task.of_step(self.seed, step, self.batch_size))
        is_balanced = self.balanced and not task.encoder.seq2seq
        places = _dealt(self.passes) if is_balanced else self.passes
        return step_batches(task, examples, [places[part]], step)

    def first_batch(self, task: Task) -> Batch:
        """Return one short example.

        Finding the model's loss takes all logits of a batch, which no pass needs room for.
        """
        return task.batch(task.longest_first(task.of_step(self.seed, 0, self.batch_size))[-1:])

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Let the optimizer plan what passes measure, find out whether rows can be packed, and try a backward pass."""
        ranks, units = self.optimizer.plan(replica, self.bytes_per_step, self._without_sketch(replica))
        header: dict[str, Any] = {"sketches": [[*pair, unit] for pair, unit in zip(ranks, units, strict=True)]}
        sketcher = self._sketcher(replica, batch)
        if self._is_fast:
            header["packed"] = sketcher.packed = sketcher.can_pack(batch)
        sketcher.check(batch, ranks, self.checkpointing and not self._has_room(sketcher, batch))
        if replica._sampler is not None:
            replica._sampler.start()
        if replica.optimizer_state is not None:
            header["optimizer"] = replica.optimizer_state.fingerprint
        return header

    def for_ledger(self, header: Header) -> Self:
        """Return the estimator with the plan and the packing that the run began with."""
        ranks = tuple((left, right) for left, right, _ in header["sketches"])
        units = tuple(unit for *_, unit in header["sketches"])
        return replace(self, ranks=ranks, units=units, packed=header.get("packed", False))

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        """Backpropagate the batch's loss. The result has the same bits with checkpointing and without."""
        from zoray.estimators._accumulation import accumulate

        (batch,) = batches
        loss, taps = accumulate(batch, lambda part: self._gradient(replica, step, part))
        reported = float32(loss.reported)
        if not (loss.targets and math.isfinite(reported)):
            return NOT_FINITE
        if loss.is_zero:
            result = PassResult((), 0.0, reported, sketches=PassSketches(loss.targets, b"", b""))
        else:
            result = self.optimizer.encode(replica, step, Plan(self.ranks, self.units), taps, reported, loss.targets)
        return result if math.isnan(loss.spread) else replace(result, noise=float32(loss.spread))

    def _gradient(self, replica: Replica, step: int, batch: Batch) -> tuple[PassLoss, Taps]:
        sketcher = self._sketcher(replica, batch)
        batch = self.loss.batch(replica, step, batch)
        if self._has_room(sketcher, batch):
            try:
                return self._backward(replica, step, batch, checkpointing=False)
            except (MemoryError, RuntimeError) as error:
                if not out_of_memory(error):
                    raise
                sketcher.headroom.did_not_fit(batch)
        return self._backward(replica, step, batch, self.checkpointing)

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Let the loss evaluate, with the shortcuts that passes take."""
        if not (self._is_fast or self._has_own_evaluation):
            return replica.evaluate(batch)
        self._sketcher(replica, batch)
        return self.loss.evaluate(replica, batch)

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
        """Let the optimizer make the commit. A pass whose loss or gradient is not finite is left out."""
        targets = [result.sketches.targets if result.sketches else 0 for result in results]
        has_slopes = [bool(result.sketches and result.sketches.slopes) for result in results]
        usable = list(itertools.compress(results, targets))
        loss = math.nan
        decay = 1.0
        scale = 1.0
        if usable:
            sums = [result.loss * count for result, count in zip(results, targets, strict=True) if count]
            loss = float32(total(sums) / sum(targets))
            decay = float32(1.0 - learning_rate * weight_decay)
            scale = self.loss.step_scale(usable, [count for count in targets if count], loss)
            scale *= sum(itertools.compress(targets, has_slopes)) / sum(targets)
        voters = list(itertools.compress(results, has_slopes))
        known = Step(step, voters, self.aggregation, loss, learning_rate, decay, previous, state, scale)
        update = self.optimizer.decide(known, Plan(self.ranks, self.units))
        return replace(update, share_left_out=1 - len(usable) / len(results))

    def _objective(self) -> Objective | None:
        return self.loss.objective()

    @property
    def _is_fast(self) -> bool:
        return self.optimizer.fast_passes or self.loss.shares_prompts

    @property
    def _has_own_evaluation(self) -> bool:
        """Return whether the loss measures something else on held-out examples than `Replica.evaluate` does."""
        return type(self.loss).evaluate not in (Loss.evaluate, PolicyGradient.evaluate)

    def _sketcher(self, replica: Replica, batch: Batch) -> Sketcher:
        sketcher = replica.sketcher(batch)
        sketcher.fused = self._is_fast
        sketcher.as_tree = self.loss.shares_prompts
        sketcher.packed = self.packed
        return sketcher

    def _has_room(self, sketcher: Sketcher, batch: Batch) -> bool:
        return self.memory_share > 0 and sketcher.headroom.fits(batch, self.memory_share)

    def _backward(self, replica: Replica, step: int, batch: Batch, checkpointing: bool) -> tuple[PassLoss, Taps]:
        from zoray.forward.batch import batch_device

        sketcher = replica.sketcher(batch)
        device = batch_device(batch)

        def run() -> tuple[PassLoss, Taps]:
            with sketcher.recording(step, device, self.ranks, checkpointing) as (forward, taps):
                loss = self.loss.compute(forward, batch)
                if loss.total.requires_grad or not loss.is_zero:
                    taps.backward(loss.total)
            return loss, taps

        return sketcher._determinism.run(device, run)

    def _without_sketch(self, replica: Replica) -> set[str]:
        """Return the names of the trained parameters that the backward pass does not reach."""
        return set()


def _dealt(passes: Sequence[range]) -> list[list[int]]:
    """Deal the places of a sorted batch to passes of these sizes, back and forth, so that their sums are alike."""
    places = itertools.count()
    hands: list[list[int]] = [[] for _ in passes]
    for turn in range(len(passes[0])):
        with_room = [hand for hand, full in zip(hands, passes, strict=True) if len(hand) < len(full)]
        for hand in reversed(with_room) if turn % 2 else with_room:
            hand.append(next(places))
    return hands


def _memory_share(config: RunConfig) -> float:
    """Return `Backprop.memory_share`. Other replicas may see the same free memory at the same moment."""
    if config.gradient_checkpointing != "auto" or config.memory.kind != "resident":
        return 0.0
    if config.gpus_per_replica:
        return min(1.0, config.gpus_per_replica)  # a GPU that runs out raises an error, and the pass is repeated
    passes = math.ceil(config.batch_size / config.per_pass_batch_size)
    return 1 / (1 + min(passes, max(config.replicas, os.cpu_count() or 1)))
