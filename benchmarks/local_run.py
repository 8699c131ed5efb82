"""A run in this process: the passes and commits of `zoray train`, without Ray and without a folder."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property

from torch import nn

from zoray import Commit
from zoray.config import RunConfig
from zoray.data.base import Task
from zoray.data.load import load_task
from zoray.estimators import make_estimator
from zoray.estimators.base import Estimator
from zoray.evaluation import Evaluation
from zoray.loading import load_model, make_batches, make_replica, make_trainable_file
from zoray.models.source import load_tokenizer


class LocalRun:
    """The task, the model and the replica of a configuration. What is not given is loaded."""

    def __init__(
        self, config: RunConfig, task: Task | None = None, model: nn.Module | None = None, device: str = "cpu"
    ) -> None:
        self.config = config
        self.task = task or load_task(config, load_tokenizer(config))
        model = model or load_model(config, num_labels=self.task.num_labels, id2label=self.task.id2label)
        if device != "cpu":
            model.to(device)
        self.replica = make_replica(config, model, make_trainable_file(config, model, self.task), self.task.objective)
        self.model = self.replica.model
        self.batches = make_batches(config, self.task, self.model, device)

    @cached_property
    def estimator(self) -> Estimator:
        """Return the configuration's estimator, prepared on the replica."""
        estimator = make_estimator(self.config)
        return estimator.for_ledger(estimator.prepare(self.replica, self.batches.first()))

    def steps(self) -> Iterator[Commit]:
        """Train with the configuration's estimator; yields each commit after it is applied."""
        config = self.config
        estimator = self.estimator
        last = None
        for step in range(config.max_steps):
            results = [
                estimator.measure(self.replica, step, part, self.batches.of_pass(step, part))
                for part in range(len(estimator.passes))
            ]
            last = estimator.decide(
                step,
                results,
                learning_rate=config.rate_at(step),
                previous=last.hash if last else bytes(32),
                weight_decay=config.weight_decay,
                state=last.method_state if last else (),
            ).commit
            self.replica.apply(last)
            yield last

    def evaluate(self) -> Evaluation:
        """The held-out examples at the current weights."""
        batches = map(self.batches.of_evaluation, range(self.task.eval_batches))
        return Evaluation.total(self.replica.evaluate(batch).summary() for batch in batches)
