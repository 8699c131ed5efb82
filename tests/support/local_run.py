"""A run file's steps in one process, without Ray and without a folder, for tests and benchmarks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING

from actors.protocol.attendance import Sites, site_weights
from zoray.ledger.commits import HASH_SIZE, Commit, Pace
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.header import Prepared
from zoray.schema import RunConfig
from zoray.spsa.methods.base import State
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.pacing.pace import Pacing, progress_at
from zoray.step.recipe import make_recipe
from zoray.step.records import Step
from zoray.step.step import Committer, Worker

if TYPE_CHECKING:
    from torch import nn

    from zoray.data.base import Task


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


def site_configs(config: RunConfig) -> list[RunConfig]:
    """Return the configuration of each site's replicas, or the one of a run or a site with one data set."""
    return [config.at_site(site) for site in config.sites] if config.sites and not config.site else [config]


class LocalRun:
    """The passes and commits of `zoray train`, in this process and without a folder.

    One replica stands in for all sites, and evaluates the first one's held-out data.

    Args:
        task, model, trainable_file: The run's own, if they are loaded already.
    """

    def __init__(
        self,
        config: RunConfig,
        task: Task | None = None,
        model: nn.Module | None = None,
        device: str = "cpu",
        trainable_file: bytes | None = None,
    ) -> None:
        from zoray.model.weights.source import load_tokenizer
        from zoray.step.loading.load import load_model, make_batches, make_replica, make_trainable_file
        from zoray.step.loading.task import load_task

        self.config = config
        self._configs = site_configs(config)
        own = self._configs[0]
        self.task = task or load_task(own, load_tokenizer(own.model_keys))
        model = model or load_model(own, num_labels=self.task.num_labels, id2label=self.task.id2label)
        if device != "cpu":
            model.to(device)
        self.trainable_file = trainable_file or make_trainable_file(own, model, self.task)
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
        workers[0].rehearse(range(self.config.max_steps))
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
