"""Held-out losses over the forward passes of a run, by Zoray or by MeZO. An interrupted run can be continued."""

from __future__ import annotations

import json
import math
import pickle
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import torch

from benchmarks.support.figures import current_origin
from benchmarks.support.mezo import KeptDirection
from tests.support.local_run import LocalRun
from zoray.ledger.evaluation import Evaluation
from zoray.model.forward.batch import Batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.packing import PackedLoss
from zoray.model.weights.source import load_tokenizer
from zoray.schema import RunConfig
from zoray.schema.plan import SharedBatchPlan
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task

MEZO_BATCH_SIZE = 16
MEZO_EPSILON = 1e-3

DIVERGED = 1.2
"""A run ends at an evaluation whose loss is this many times that of step 0."""


class Point(NamedTuple):
    """An evaluation, after a number of forward passes of an example."""

    passes: int
    loss: float
    accuracy: float


@dataclass(frozen=True)
class Curve:
    """A finished run.

    Attributes:
        weights: Number of trained weights.
        minutes: CPU time since the run was last started.
        origin: The commit and the machine that measured it.
    """

    points: list[Point]
    weights: int
    minutes: float
    origin: dict[str, Any]

    @staticmethod
    def read(path: Path) -> Curve:
        """Return the curve in a JSON file."""
        fields = json.loads(path.read_text())
        return Curve(**fields | {"points": [Point(*point) for point in fields["points"]]})

    @property
    def best(self) -> Point:
        """Return the evaluation with the lowest loss."""
        return min((point for point in self.points if math.isfinite(point.loss)), key=lambda point: point.loss)

    def passes_to(self, loss: float) -> float | None:
        """Return where straight lines between the evaluations first reach a loss below that of step 0, if they do."""
        for before, after in pairwise(self.points):
            if after.loss <= loss < before.loss:
                share = (before.loss - loss) / (before.loss - after.loss)
                return before.passes + share * (after.passes - before.passes)
        return None


class Journal:
    """The results of a run's forward passes, in their order. A run that starts again reads them, and only updates."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._known: deque[Any] = deque()
        with path.open("a+b") as file:
            file.seek(0)
            end = 0
            with suppress(EOFError, pickle.UnpicklingError):
                while True:
                    self._known.append(pickle.load(file))
                    end = file.tell()
            file.truncate(end)

    def call(self, work: Callable[..., Any], *arguments: Any) -> Any:
        """Return the next result. `work` runs only if the journal does not have it."""
        if self._known:
            return self._known.popleft()
        result = work(*arguments)
        with self._path.open("ab") as file:
            pickle.dump(result, file)
        return result


class Trainer(Protocol):
    """A run at step 0. `passes` counts its forward passes of an example."""

    model: torch.nn.Module
    passes: int

    def steps(self, journal: Journal) -> Iterator[Any]:
        """Yield after each step."""

    def evaluate(self) -> Evaluation:
        """Return the sums over the held-out examples."""


class MezoTrainer:
    """MeZO on all weights at a constant rate, with the examples, the order and the loss of a run of Zoray.

    The model reads the rows of a batch as a tree, without padding. That changes only the rounding.
    """

    def __init__(self, config: RunConfig, budget: int, rate: float) -> None:
        self._seed = config.seed
        self._steps = budget // (2 * MEZO_BATCH_SIZE)
        self._rate = rate
        self._task = load_task(config, load_tokenizer(config.model_keys))
        self.model = load_model(config).requires_grad_()
        self._row_losses = PackedLoss(self.model, True, self.model.get_output_embeddings(), shares=True)
        self.passes = 0

    def steps(self, journal: Journal) -> Iterator[None]:
        """Yield after each step. The journal gets its slope."""
        direction = KeptDirection(self.model)
        for step in range(self._steps):
            batch = self._task.batch(self._task.of_step(self._seed, step, MEZO_BATCH_SIZE))
            direction.draw(self._seed * self._steps + step)
            slope = journal.call(direction.slope, partial(self.loss, batch), MEZO_EPSILON)
            direction.move(-self._rate * slope)
            self.passes += 2 * MEZO_BATCH_SIZE
            yield

    def loss(self, batch: Batch) -> float:
        """Return the mean loss of the targets of a batch."""
        return self._losses(batch).mean()

    def evaluate(self) -> Evaluation:
        """Return the sums over the held-out examples."""
        batches = map(self._task.eval_batch, range(self._task.eval_batches))
        return Evaluation.total(self._losses(batch).summary() for batch in batches)

    @torch.no_grad()
    def _losses(self, batch: Batch) -> RowLosses:
        return self._task.objective.by_example(self._row_losses(batch), batch)


class ZorayTrainer:
    """A run file's steps, as many as fit into a budget. Its schedule of the learning rate ends with them.

    A step's forward passes are those of its plan, also where rows share a prefix and enter the model as one. Those that
    prepare the trainable are counted as they enter it. The self-check is left out. With backprop an example counts
    once, for a forward and a backward pass.

    Args:
        configure: Function from more keys to the run's configuration.
    """

    def __init__(self, configure: Callable[[Sequence[str]], RunConfig], budget: int) -> None:
        config = configure([])
        task = load_task(config, load_tokenizer(config.model_keys))
        model = load_model(config, num_labels=task.num_labels, id2label=task.id2label)
        self.passes = 0
        with model.get_input_embeddings().register_forward_pre_hook(self._count):
            self._run = LocalRun(config, task, model)
        self.model = self._run.model
        # A probe's steps do not run the model.
        self._per_step = 0 if config.trainable_rule.is_linear_probe else passes_per_step(config)
        if self._per_step:
            steps = max(1, (budget - self.passes) // self._per_step)
            self._run.config = configure([f"max_steps={steps}"])

    def steps(self, journal: Journal) -> Iterator[Any]:
        """Yield after each step. The journal gets the result of each pass."""
        worker = self._run.worker
        worker.run_pass = partial(journal.call, worker.run_pass)
        for commit in self._run.steps():
            self.passes += self._per_step
            yield commit

    def evaluate(self) -> Evaluation:
        """Return the sums over the held-out examples."""
        return self._run.evaluate()

    def _count(self, _: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        self.passes += len(inputs[0])


def passes_per_step(config: RunConfig) -> int:
    """Return the forward passes of an example in a step on one replica."""
    plan = config.plan
    if config.estimator != "spsa":
        return plan.examples
    if isinstance(plan, SharedBatchPlan):
        return plan.examples + plan.rows
    per_direction = (plan.perturbed_forwards - plan.curvature) / len(plan.passes[0])
    return round(per_direction * plan.examples) + plan.curvature * plan.rows


@dataclass(frozen=True)
class Schedule:
    """When a run is evaluated: before its first step, after its last, and at marks.

    Attributes:
        marks: Numbers of passes.
        ends: Function that returns whether to end the run early, at an evaluation.
        first: The evaluation of step 0, if another run of the same kind has made it.
    """

    marks: Sequence[int] = ()
    ends: Callable[[Point], bool] = lambda point: False
    first: Point | None = None


def curve_of(path: Path, start: Callable[[], Trainer], schedule: Schedule) -> Curve:
    """Return the curve in a file. If there is none, train in a new process, on one thread."""
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        process = get_context("fork").Process(target=_train, args=(path, start, schedule))
        process.start()
        process.join()
        if process.exitcode:
            raise SystemExit(f"{path.stem} ended with {process.exitcode}. The same command continues it.")
    return Curve.read(path)


def _train(path: Path, start: Callable[[], Trainer], schedule: Schedule) -> None:
    torch.set_num_threads(1)
    origin = current_origin()
    journal_path = path.with_suffix(f".{origin['commit']}.journal")  # other code may get other results
    trainer = start()
    points = []
    for point in _evaluations(trainer, Journal(journal_path), schedule):
        print(f"{path.stem}: {point.passes} passes, loss {point.loss:.4f}, accuracy {point.accuracy:.1%}", flush=True)
        points.append(point)
        if not point.loss < DIVERGED * points[0].loss or schedule.ends(point):
            break
    weights = sum(parameter.numel() for parameter in trainer.model.parameters() if parameter.requires_grad)
    curve = Curve(points, weights, round(time.process_time() / 60, 1), origin)
    draft = path.with_suffix(".draft")
    draft.write_text(json.dumps(asdict(curve)))
    draft.replace(path)
    journal_path.unlink()


def _evaluations(trainer: Trainer, journal: Journal, schedule: Schedule) -> Iterator[Point]:
    def point() -> Point:
        evaluation = journal.call(trainer.evaluate)
        return Point(trainer.passes, evaluation.loss, evaluation.accuracy or 0.0)

    last = schedule.first._replace(passes=trainer.passes) if schedule.first else point()
    yield last
    is_evaluated = True
    for _ in trainer.steps(journal):
        is_evaluated = any(last.passes < mark <= trainer.passes for mark in schedule.marks)
        if is_evaluated:
            last = point()
            yield last
    if not is_evaluated:
        yield point()
