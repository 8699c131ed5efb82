"""A stored run's model at one step, in the engine of `zoray.inference`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import torch
from rich.console import Console
from rich.progress import track

from actors.replica.redaction import redacted_unless_terminal
from launch.policy import policy_of
from launch.results.card import completed_header
from launch.results.stored import open_task, place_of, restore
from zoray.data.base import Task
from zoray.data.encoders import is_built_in
from zoray.data.source import Row
from zoray.data.tasks.reward import rows_of
from zoray.errors import ConfigError, DataError
from zoray.inference import forms
from zoray.inference.engine import Engine, Prediction
from zoray.inference.forms import Form
from zoray.inference.held_out import HeldOut
from zoray.inference.metrics import metrics_of
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.log import Ledger
from zoray.model.forward.loss import evaluate_in_parts
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run_file.file_forms import with_held_out_forms
from zoray.run_file.row_length import covering_held_out
from zoray.schema import RunConfig
from zoray.shards.blocks import transformer_blocks
from zoray.step.batches import Batches
from zoray.step.loading.load import make_batches
from zoray.step.rollouts import rewards
from zoray.step.rollouts.episodes import Episode
from zoray.system import pulse
from zoray.system.devices import free_bytes, reuse_freed_memory

__all__ = ["AnyPredictor", "Form", "Load", "Prediction", "Predictor", "Rewarded", "Scores", "forms_of"]

_PROCESS_BYTES = 2 << 30
"""Room for a process's libraries and batches."""


class Scores(NamedTuple):
    """The sums over some held-out examples, and what the user should know of them."""

    evaluation: Evaluation
    warnings: list[str]


class Rewarded(NamedTuple):
    """A held-out prompt, with what the model has made of it. The reward is None if it is unknown."""

    prompt: object
    completion: str
    episode: Episode
    reward: float | None


def forms_of(folder: RunFolder, config: RunConfig, ledger: Ledger) -> list[Form]:
    """Return the forms of rows that a run's model takes, the training data's first.

    Raises:
        ConfigError: Only the user's own code or an inference server can run the model on a row.
    """
    if not is_built_in(config.task):
        what = "The run has a task of its own, whose code turns rows into tokens."
        advice = f"`zoray export {folder.reference} --to FOLDER` writes its model"
        raise ConfigError(what, where=folder.store.locate("config.yaml"), advice=advice)
    require_model_here(folder, config)
    return forms.forms_of(config)


def require_model_here(folder: RunFolder, config: RunConfig) -> None:
    """Raise ConfigError if only an inference server has the run's base model."""
    if config.engine_rule.is_external:
        what = f"Only {config.engine_rule.title} has this run's base model."
        advice = f"`zoray serve {folder.reference}` generates with it"
        raise ConfigError(what, where=folder.store.locate("config.yaml"), advice=advice)


class Predictor:
    """Loads the weights of a step; None is the last one. Its methods take and return only what can be pickled.

    Attributes:
        config: The run's keys. They may be replaced by keys that name other data.
    """

    def __init__(self, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None) -> None:
        self._replica = restore(folder, config, ledger, step)
        self.step = self._replica.step
        self.config = config
        self._folder = folder
        self._ledger = ledger
        self._tokenizer = load_tokenizer(config.model_keys)
        self._scorer: HeldOut | None = None
        reuse_freed_memory()

    @cached_property
    def engine(self) -> Engine:
        """Return the engine, for callers in this process."""
        header = completed_header(self._folder, self.config, self._ledger, self._tokenizer, trust=False)
        return Engine(self._replica.model, self._tokenizer, self.config, header)

    def count_progress(self) -> None:
        """Let each block of the model that runs count as this process's progress."""
        for block in transformer_blocks(self._replica.model) or [self._replica.model]:
            block.register_forward_pre_hook(lambda *_: pulse.advance())

    @cached_property
    def leaves_room(self) -> bool:
        """Return whether another process could load such a model and merge its adapter, when this is first asked."""
        sizes = Counter({torch.device("cpu"): 0})
        for parameter in self._replica.model.parameters():
            sizes[parameter.device] += parameter.nbytes
        return all(free_bytes(device) > 2 * size + _PROCESS_BYTES for device, size in sizes.items())

    def predict(
        self, form: Form, rows: Iterable[Row], max_new_tokens: int | None = None
    ) -> Iterator[tuple[Row, Prediction | DataError]]:
        """Do as `Engine.predict`."""
        return self.engine.predict(form, rows, max_new_tokens)

    def complete(self, prompts: Sequence[tuple[list[int], int]]) -> list[Prediction | DataError]:
        """Do as `Engine.complete`."""
        return self.engine.complete(prompts)

    def input_limit(self, form: Form) -> str:
        """Do as `Engine.input_limit`."""
        return self.engine.input_limit(form)

    def evaluate(self, part: int = 0, parts: int = 1) -> Scores:
        """Score all held-out examples, or one of several equal parts of them.

        Raises:
            ConfigError: The run has no held-out data.
        """
        config = self.config
        whole = covering_held_out(config).model_copy(update={"max_eval_samples": None})
        task, batches, held_out = self._held_out(whole)
        task.count_also_trained()
        if not task.eval_batches:
            advice = f"add {policy_of(config).data_section()}.eval=PATH to the command"
            where = f"{self._folder.address}/config.yaml, task.eval"
            raise ConfigError("The run has no held-out data.", where=where, advice=advice)
        with redacted_unless_terminal(config):
            if metrics := metrics_of(with_held_out_forms(whole), task):
                metrics.try_functions()
        numbers = track(
            range(part, task.eval_batches, parts), "evaluating", console=Console(stderr=True), transient=True
        )
        threads = torch.get_num_threads()
        torch.set_num_threads(threads if config.gpus_per_replica else config.threads_per_replica)
        try:
            total = Evaluation.total(evaluate_in_parts(batches.of_evaluation(n), held_out.losses) for n in numbers)
            if metrics:
                own = [range(part, task.eval_batches, parts)]
                (sums,) = metrics.score(self._replica, self._ledger.header, batches.device, own)
                total = replace(total, metrics=sums)
        finally:
            torch.set_num_threads(threads)
        report = task.objective.report()
        unscored = [
            f"a completion has no {config.task.metric.name}: {why}" for why in (report.reasons if report else ())
        ]
        return Scores(total, [*task.warnings, *(metrics.warnings if metrics else ()), *unscored])

    def rewarded(self) -> tuple[list[Rewarded], list[str]]:
        """Return one held-out batch of a run on rewards, as an evaluation has it; and the warnings of its data."""
        task, batches, held_out = self._held_out(self.config)
        number = task.eval_batches // 2  # batches are sorted by length, so this one has typical prompts
        losses = held_out.plain_losses(batches.of_evaluation(number))
        objective = task.objective
        assert isinstance(objective, rewards.Rewarded)
        prompts = [prompt for prompt, *_ in rows_of(task.eval_batch(number))]
        values = [-float(cost) if count > 0 else None for cost, count in zip(losses.sums, losses.counts, strict=True)]
        return list(map(Rewarded, prompts, objective.completions, objective.scoring.latest, values)), task.warnings

    def _held_out(self, config: RunConfig) -> tuple[Task[Any], Batches, HeldOut]:
        task = open_task(config, self._ledger, self._tokenizer, self._folder.address)
        batches = make_batches(config, task, self._replica.model, place_of(self._replica))
        self._scorer = HeldOut(self._replica, config, self._ledger.header, task.objective, self._scorer)
        return task, batches, self._scorer


class AnyPredictor(Protocol):
    """What the commands use of a `Predictor`, whose methods these are."""

    step: int

    def predict(
        self, form: Form, rows: Iterable[Row], max_new_tokens: int | None = None
    ) -> Iterator[tuple[Row, Prediction | DataError]]: ...

    def complete(self, prompts: Sequence[tuple[list[int], int]]) -> list[Prediction | DataError]: ...

    def input_limit(self, form: Form) -> str: ...

    def evaluate(self) -> Scores: ...

    def rewarded(self) -> tuple[list[Rewarded], list[str]]: ...


Load = Callable[[RunFolder, RunConfig, Ledger, int | None], AnyPredictor]
"""`Predictor`, or a function that returns one that is loaded already, or one that works elsewhere."""
