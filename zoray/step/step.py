"""One training step, from examples to new weights, and a loop that runs steps without Ray.

A step's batch is split into *passes* (micro-batches), and goes through five stages:

1. The *plan* picks the examples of each pass.
2. The *source* turns them into samples. In a run with rewards, it generates completions.
3. The *estimator* measures the gradient, by SPSA or by backprop.
4. The *codec* quantizes each pass's result into a message, and combines the messages of the step.
5. The *optimizer* turns that into a *commit*, the record of the step that every replica applies.

`Worker` is a replica's half of a step, and `Committer` the coordinator's. In a cluster, the actors call the same two.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import islice, product
from typing import TYPE_CHECKING, Any

from zoray.errors import ConfigError, ZorayError
from zoray.ledger.commits import Commit
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.header import Prepared
from zoray.schema.plan import Extent
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.gradients.base import Data
from zoray.step.optimizers.base import GradientOptimizer
from zoray.step.recipe import Recipe, plain_recipe
from zoray.step.records import Kind, PassResult, Step, Work

if TYPE_CHECKING:
    from torch import nn

    from zoray.model.forward.batch import Batch
    from zoray.model.replica import Replica


_REHEARSED_PASSES = 256
"""Number of coming passes whose buckets a replica captures before its first."""

_REHEARSAL_SECONDS = 60
"""Time after which it stops. Passes that take so long are bound by their kernels or their link, and not by the host."""


@dataclass(eq=False)
class Worker:
    """Runs passes on one replica: stages 1 to 3, and the encoding of stage 4."""

    recipe: Recipe[Any, Any, Any]
    replica: Replica
    data: Data
    _following: dict[int, tuple[int, int]] = field(default_factory=dict, init=False)
    _last_pass: tuple[int, int] | None = field(default=None, init=False)

    def prepare(self) -> Prepared:
        """Run the stages' self-checks at step 0, and return the results that the ledger's header must record.

        Raises:
            ModelError, ConfigError: The stages cannot train this model.
        """
        from zoray.model.weights.new_head import with_seeded_head

        recipe = self.recipe
        with with_seeded_head(self.replica.model, self.replica.memory):
            header = recipe.codec.prepare(self.replica, recipe.estimator.unreached(self.replica))
            header |= recipe.estimator.prepare(self.replica, self.data, header)
            header |= self._confirm_kernels(header)
        recipe.source.start(self.replica)
        if fingerprint := self.replica.optimizer.fingerprint:
            header["optimizer"] = fingerprint
        return header

    def follow(self, header: Prepared) -> None:
        """Use the settings in a ledger's header from now on, even if `prepare` has found others on this replica."""
        self.recipe = self.recipe.for_ledger(header)
        estimator = self.recipe.estimator
        # A pipeline's backward passes overlap, and each would need memory of its own for its activations.
        replays = estimator.replays and (estimator.sweeps_passes or not self.replica.memory.runs_jointly)
        self.replica.gpu_path.follow(header.get("kernels"), replays)

    def _confirm_kernels(self, header: Prepared) -> Prepared:
        """Try a GPU's kernels, if this process runs the model there, and passes compute one of Zoray's losses."""
        from zoray.model.forward.model_loss import ModelLoss

        replica = self.replica
        is_on_gpu = self.data.device.startswith("cuda")
        probes_by_generating = replica.self_check is not None and replica.objective.generates
        if not (self.recipe.estimator.takes_kernels and is_on_gpu) or replica.probers.engine or probes_by_generating:
            return {}
        batch = self.data.first()
        losses = replica.loss_function(batch)
        if not (isinstance(losses, ModelLoss) and hasattr(replica.model, "config") and "input_ids" in batch):
            return {}
        return {"kernels": replica.gpu_path.confirm(losses, batch, header.get("packed") or "prefix_tree" in header)}

    def rehearse(self, steps: range) -> None:
        """Capture the CUDA graphs that the passes of these steps will need more than once. Call `follow` first.

        All replicas wait for one that captures in the middle of a step, and none waits for one that is joining. All
        of a replica's processes must call it.
        """
        from zoray.model.forward.batch import count_tokens
        from zoray.system.graphs import Rehearsed

        graphs = self.replica.gpu_path.graphs
        recipe = self.recipe
        passes = recipe.plan.passes
        coming = product(steps[:_REHEARSED_PASSES], range(len(passes))) if graphs.is_on else ()
        works = []
        for step, part in islice(coming, _REHEARSED_PASSES):
            with suppress(ZorayError):  # the pass itself reports it, in its own step
                works.append(Work(step, part, passes[part], self.data.of_pass(step, part)))
        # The largest first: smaller graphs fit into the memory that it has added to the pool, and not the other way.
        works.sort(key=lambda work: -sum(map(count_tokens, work.batches)))
        memory = self.replica.memory
        # The pass reports an error too, but shards that went on after one would be out of step.
        ignored = (Rehearsed, Exception) if memory.size == 1 else (Rehearsed,)

        def rehearse(work: Work) -> None:
            with suppress(*ignored):
                recipe.codec.encode(
                    self.replica, work.step, recipe.estimator.measure(self.replica, work, recipe.source)
                )

        deadline = time.monotonic() + _REHEARSAL_SECONDS
        with graphs.rehearsing():
            for work in works:
                if not graphs.is_on or memory.total(int(time.monotonic() > deadline)):
                    break
                if Kind.PASS in self.swept:
                    self.sweep(Kind.PASS, [partial(rehearse, work)])
                else:
                    rehearse(work)

    @property
    def swept(self) -> tuple[Kind, ...]:
        """Return which kinds of work (passes, evaluations) can share one transfer of the weights (`shards.sweeps`).

        In a pipeline, such work follows each other from shard to shard. Call `prepare` first.
        """
        estimator = self.recipe.estimator
        objective = self.replica.objective
        has_own_evaluation = estimator.has_own_evaluation or objective.has_own_evaluation
        overlaps = estimator.overlaps_passes and self.replica.memory.runs_jointly
        allowed = {
            Kind.PASS: (estimator.sweeps_passes or overlaps) and not objective.generates,
            Kind.EVAL: estimator.sweeps_evaluations and not has_own_evaluation,
        }
        return tuple(kind for kind in allowed if allowed[kind] and self.replica.memory.takes_turns)

    def sweep[T](self, kind: Kind, works: Sequence[Callable[[], T]]) -> list[T]:
        """Call functions that each run an item of a kind that is `swept`, and return their results."""
        memory = self.replica.memory
        is_backward = kind is Kind.PASS and not self.recipe.estimator.sweeps_passes
        return memory.overlap(works) if is_backward else memory.sweep(works)

    def run_pass(self, step: int, part: int, extent: Extent | None = None) -> PassResult:
        """Run one pass, and return its message for the coordinator. The weights do not change.

        Args:
            part: Number of the pass in its step. In a run with sites, each site runs all passes on its own data, and
                the numbers continue: with 4 passes, 5 is pass 1 of the second site.
            extent: The step's batch size and position in the data. Default: those that the run file implies.
        """
        from zoray.system.transfers import meanwhile

        recipe = self.recipe
        passes = recipe.plan.at(extent).passes
        part %= len(passes)
        work = Work(step, part, passes[part], self.data.of_pass(step, part, extent))  # 1: plan
        with self.replica.predicted(step), meanwhile(partial(self._collate_next, step, part, extent)):
            measure = partial(recipe.estimator.measure, self.replica, work, recipe.source)
            measured = self.replica.gpu_path.despite_kernels(measure)  # 2 and 3: samples, gradient
            return recipe.codec.encode(self.replica, step, measured)  # 4: codec

    def _collate_next(self, step: int, part: int, extent: Extent | None) -> None:
        """Collate the pass that this replica will probably get next: the one that followed this part last time."""
        if self._last_pass is not None:
            last_step, last_part = self._last_pass
            self._following[last_part] = step - last_step, part
        self._last_pass = step, part
        later, number = self._following.get(part) or divmod(part + 1, len(self.recipe.plan.at(extent).passes))
        if self.replica.gpu_path.graphs.is_on and not (later and extent):  # a later step has another extent
            self.data.collate_ahead(step + later, number, extent)

    def evaluate(self, batch: Batch) -> Evaluation:
        """Return the summed loss and metrics of one eval batch."""
        from zoray.model.forward.loss import evaluate_in_parts

        evaluate = partial(self.recipe.estimator.evaluate, self.replica)
        return self.replica.gpu_path.despite_kernels(partial(evaluate_in_parts, batch, evaluate))


@dataclass(frozen=True)
class Committer:
    """Turns the messages of a step into its commit. Its recipe must come from `Recipe.for_ledger`."""

    recipe: Recipe[Any, Any, Any]

    def at(self, extent: Extent) -> Committer:
        return Committer(replace(self.recipe, plan=self.recipe.plan.at(extent)))

    @cached_property
    def passes(self) -> list[range]:
        return self.recipe.plan.passes

    def runs_alone(self, part: int) -> bool:
        return self.recipe.plan.runs_alone(part)

    def defect(self, part: int, result: PassResult) -> str | None:
        return self.recipe.codec.defect(result, self.passes[part])

    @property
    def adds_early(self) -> bool:
        return self.recipe.codec.adds_early

    def add_early(self, results: Sequence[PassResult | None], shares: Sequence[float] = ()) -> None:
        self.recipe.codec.add_early(list(filter(None, results)), shares)

    def commit(self, step: Step, results: Sequence[PassResult | None], shares: Sequence[float] = ()) -> StepUpdate:
        """Combine the messages of a step, and return its commit with the figures for the logs.

        Args:
            results: The message of each pass, or None for a pass that was left out.
            shares: Weight of each site's data set (see `Codec.combine`).

        Raises:
            NumericsError: The update is too large for float32.
        """
        codec = self.recipe.codec
        optimizer = self.recipe.optimizer
        messages = list(filter(None, results))
        combined = codec.combine(step.number, messages, shares)  # 4: codec
        signal_share = codec.signal_share(combined)
        pace = step.stride.end(signal_share, len(messages))
        factor = optimizer.rate_factor(pace.gain)
        step = step.scaled(pace, factor)
        update = optimizer.commit(step, combined)  # 5: optimizer; `Replica.apply` is its other half
        commit = update.commit.with_pace(step.pace) if step.pace else update.commit
        return replace(update, commit=commit, signal_share=signal_share, rate_factor=factor * update.rate_factor)


def train_steps(
    model: nn.Module,
    batch: Callable[[int, int], Batch],
    *,
    learning_rate: float,
    max_steps: int,
    optimizer: GradientOptimizer[Any] | None = None,
    passes: int = 2,
    weight_decay: float = 0.0,
    bytes_per_step: int = 64_000,
) -> Iterator[Commit]:
    """Train a model in this process, with the arithmetic of a cluster, and yield each step's commit.

    Args:
        model: Any module. The parameters that require a gradient are trained in place.
        batch: A function from (step, number of the pass) to the model's inputs, with `labels`.
        learning_rate: Learning rate of all steps.
        max_steps: Number of steps.
        optimizer: `AdamW`, `Muon` or a `SlopeOptimizer`. Default: None, which is SPSA with one direction in each pass.
        passes: Passes (micro-batches) in a step. Default: 2.
        weight_decay: Each step multiplies the weights by 1 - learning_rate * weight_decay. Default: 0.
        bytes_per_step: Maximum size of a commit with `Muon`, in bytes. Default: 64,000.

    Yields:
        The commit of each step, after it has changed the weights.

    Raises:
        ConfigError: `passes` is not positive.
        ModelError: The model has nothing to train, or its loss is not found.

    Example:
        Three steps of SPSA, with four directions each:

        >>> commits = zoray.train_steps(model, get_batch, passes=4, learning_rate=1e-4, max_steps=3)
        >>> [(commit.step, len(commit.coefficients)) for commit in commits]
        [(0, 4), (1, 4), (2, 4)]
    """
    from zoray.model.replica import Replica

    if passes < 1:
        raise ConfigError(f"A step cannot have {passes} passes.", where="passes", advice="Give 1 or more.")
    recipe = plain_recipe(optimizer, passes, bytes_per_step)
    worker = Worker(recipe, Replica(model, optimizer=recipe.optimizer.make_state), _GivenBatches(batch))
    worker.follow(worker.prepare())
    committer = Committer(worker.recipe)
    step = Step(0, learning_rate, weight_decay)
    while step.number < max_steps:
        results = [worker.run_pass(step.number, part) for part in range(passes)]
        commit = committer.commit(step, results).commit
        worker.replica.apply(commit)
        yield commit
        step = Step(step.number + 1, learning_rate, weight_decay, commit.hash, commit.method_state)


@dataclass(frozen=True)
class _GivenBatches:
    batch: Callable[[int, int], Batch]

    device = ""  # so the user's model keeps its own operations, and its hooks run in each pass

    def first(self) -> Batch:
        return self.batch(0, 0)

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        return [self.batch(step, number)]

    def collate_ahead(self, step: int, number: int, extent: Extent | None) -> None:
        """Do nothing: the user's function may count its calls."""
