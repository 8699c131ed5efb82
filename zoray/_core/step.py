"""A step, from examples to new weights: its five stages, and a loop that runs them without Ray.

`Worker` is a replica's half of a step, and `Committer` the coordinator's. In a cluster, the actors call the same two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import count
from typing import TYPE_CHECKING, Any

from zoray._core.evaluation import Evaluation
from zoray._core.gradients.base import Data
from zoray._core.ledger.commits import HASH_SIZE, Commit, Pace
from zoray._core.ledger.header import Prepared
from zoray._core.methods.base import State
from zoray._core.methods.probes import StepUpdate
from zoray._core.optimizers.base import GradientOptimizer
from zoray._core.pacing.pace import Extent, Pacing, progress_at
from zoray._core.protocol.attendance import Sites, site_configs, site_weights
from zoray._core.recipe import Recipe, make_recipe, plain_recipe
from zoray._core.records import PassResult, Step, Work
from zoray._core.schema import RunConfig
from zoray.errors import ConfigError

if TYPE_CHECKING:
    from torch import nn

    from zoray._core.data.base import Task
    from zoray._core.forward.batch import Batch
    from zoray._core.replica import Replica


@dataclass(eq=False)
class Worker:
    """A replica with its data. It runs the first four stages."""

    recipe: Recipe
    replica: Replica
    data: Data

    def prepare(self) -> Prepared:
        """Try the model at step 0, and return what the ledger's header must record.

        Raises:
            ModelError, ConfigError: The stages cannot train this model.
        """
        recipe = self.recipe
        header = recipe.codec.prepare(self.replica, recipe.estimator.unreached(self.replica))
        header |= recipe.estimator.prepare(self.replica, self.data, header)
        recipe.source.start(self.replica)
        if fingerprint := self.replica.optimizer.fingerprint:
            header["optimizer"] = fingerprint
        return header

    def follow(self, header: Prepared) -> None:
        """Run passes as a ledger's header records it, whatever `prepare` has found on this replica."""
        self.recipe = self.recipe.for_ledger(header)

    def run_pass(self, step: int, part: int, extent: Extent | None = None) -> PassResult:
        """Return the message of a pass. The weights are only read. Each site has all passes, so `part` wraps around."""
        recipe = self.recipe
        passes = recipe.plan.at(extent).passes
        part %= len(passes)
        work = Work(step, part, passes[part], self.data.of_pass(step, part, extent))  # 1: plan
        measured = recipe.estimator.measure(self.replica, work, recipe.source)  # 2 and 3: samples, gradient
        return recipe.codec.encode(self.replica, step, measured)  # 4: codec

    def evaluate(self, batch: Batch) -> Evaluation:
        """Return the sums over a batch of held-out examples."""
        from zoray._core.forward.loss import evaluate_in_parts

        return evaluate_in_parts(batch, partial(self.recipe.estimator.evaluate, self.replica))


@dataclass(frozen=True)
class Committer:
    """Turns the messages of a step into its commit. It is the protocol's `Commits`, for a recipe after `for_ledger`."""

    recipe: Recipe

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
        """Return the commit of a step. A pass that it does without is None, and `Codec.combine` describes `shares`.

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
        return replace(update, commit=commit, signal_share=signal_share, rate_factor=factor)


def run_steps(
    workers: Sequence[Worker],
    committer: Committer | Sites,
    pacing: Pacing,
    rate_at: Callable[[float], float],
    weight_decay: float = 0.0,
    previous: bytes = bytes(HASH_SIZE),
) -> Iterator[StepUpdate]:
    """Train from step 0 in this process, and yield each commit after it is applied.

    Args:
        workers: One for each data set, all on one replica.
        rate_at: Function from the progress to the learning rate.
        previous: Hash of the ledger's header.
    """
    state: State = ()
    pace: Pace | None = None
    for step in count():
        progress = progress_at(step, pace)
        if progress >= pacing.max_steps:
            return
        stride = pacing.stride(step, pace)
        extent = stride.sent_extent
        parts = range(len(workers[0].recipe.plan.at(extent).passes))
        results = [worker.run_pass(step, part, extent) for worker in workers for part in parts]
        of_step = committer.at(extent) if extent else committer
        update = of_step.commit(Step(step, rate_at(progress), weight_decay, previous, state, stride), results)
        workers[0].replica.apply(update.commit)
        previous = update.commit.hash
        state = update.commit.method_state
        pace = update.commit.pace
        yield update


class LocalRun:
    """The passes and commits of `zoray train`, in this process and without a folder.

    One replica stands in for all sites, and evaluates the first one's held-out data.

    Args:
        task, model: The run's own, if they are loaded already.
    """

    def __init__(
        self, config: RunConfig, task: Task | None = None, model: nn.Module | None = None, device: str = "cpu"
    ) -> None:
        from zoray._core.data.load import load_task
        from zoray._core.loading.load import load_model, make_batches, make_replica, make_trainable_file
        from zoray._core.models.source import load_tokenizer

        self.config = config
        self._configs = site_configs(config)
        own = self._configs[0]
        self.task = task or load_task(own, load_tokenizer(own.model_keys))
        model = model or load_model(own, num_labels=self.task.num_labels, id2label=self.task.id2label)
        if device != "cpu":
            model.to(device)
        self.trainable_file = make_trainable_file(own, model, self.task)
        self.replica = make_replica(own, model, self.trainable_file, self.task.objective)
        self.model = self.replica.model
        tasks = [self.task, *(load_task(other, self.task.tokenizer) for other in self._configs[1:])]
        self._data = [make_batches(*pair, self.model, device) for pair in zip(self._configs, tasks, strict=True)]
        self.batches = self._data[0]

    @cached_property
    def _prepared(self) -> tuple[list[Worker], Prepared]:
        pairs = zip(self._configs, self._data, strict=True)
        workers = [Worker(make_recipe(config), self.replica, data) for config, data in pairs]
        header, *_ = [worker.prepare() for worker in workers]
        for worker in workers:
            worker.follow(header)
        return workers, header

    @property
    def worker(self) -> Worker:
        """Return the replica's worker. The first use prepares it."""
        return self._prepared[0][0]

    @property
    def header(self) -> Prepared:
        """Return what the stages record in the ledger's header."""
        return self._prepared[1]

    @property
    def committer(self) -> Committer | Sites:
        committer = Committer(self.worker.recipe)
        weights = site_weights(self.config, [data.task.train_size for data in self._data])
        return Sites(committer, weights) if weights else committer

    def updates(self, previous: bytes = bytes(HASH_SIZE)) -> Iterator[StepUpdate]:
        """Train all steps, and yield each one's commit and figures after it is applied."""
        config = self.config
        workers, _ = self._prepared
        return run_steps(workers, self.committer, Pacing.of(config), config.rate_at, config.weight_decay, previous)

    def steps(self) -> Iterator[Commit]:
        """Train all steps, and yield each commit after it is applied."""
        return (update.commit for update in self.updates())

    def evaluate(self) -> Evaluation:
        """Return the sums over the held-out examples, at the current weights."""
        batches = map(self.batches.of_evaluation, range(self.task.eval_batches))
        return Evaluation.total(self.replica.evaluate(batch).summary() for batch in batches)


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
        bytes_per_step: Most bytes of a commit with `Muon`. Default: 64,000.

    Yields:
        The commit of each step, after it has changed the weights.

    Raises:
        ConfigError: `passes` is not positive.
        ModelError: The model has nothing to train, or its loss is not found.
    """
    from zoray._core.replica import Replica

    if passes < 1:
        raise ConfigError(f"A step cannot have {passes} passes.", where="passes", advice="Give 1 or more.")
    recipe = plain_recipe(optimizer, passes, bytes_per_step)
    worker = Worker(recipe, Replica(model, optimizer=recipe.optimizer.make_state), _GivenBatches(batch))
    worker.follow(worker.prepare())
    pacing = Pacing(recipe.plan, max_steps)
    for update in run_steps([worker], Committer(worker.recipe), pacing, lambda _: learning_rate, weight_decay):
        yield update.commit


@dataclass(frozen=True)
class _GivenBatches:
    batch: Callable[[int, int], Batch]

    def first(self) -> Batch:
        return self.batch(0, 0)

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        return [self.batch(step, number)]
