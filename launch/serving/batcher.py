"""The one thread of a server that runs its engine. Requests join the running batch, and take turns."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

from zoray.data.source import Row
from zoray.errors import DataError
from zoray.generation.completion import Ending, Generation
from zoray.inference.engine import Engine, Prediction
from zoray.inference.forms import Form

_COMPLETIONS_AT_A_TIME = 16
_ROWS_AT_A_TIME = 128
"""The share of one request. The rest of a batch is left for others."""

_UPDATE_TIMEOUT = 60.0
"""Seconds that new weights wait for a moment without requests. Then new requests wait for them."""


@dataclass(frozen=True)
class Delta:
    """What one token adds to a completion.

    Attributes:
        choice: Index of the completion.
        text: The new text, which may be empty.
        finish_reason: `stop` or `length` in a completion's last delta, which stands for no token.
    """

    choice: int
    text: str
    finish_reason: str | None = None


@dataclass(eq=False)
class Job:
    """The work of a request: generations, or rows to classify.

    Attributes:
        version: The name of the weights, once it has begun. They stay until it ends.
        outcome: The predictions of the rows by their indices, or the error that has ended the job.
        is_canceled: Whether nobody waits for it any more. Any thread may set it.
    """

    generations: Sequence[Generation] = ()
    rows: Sequence[Row] = ()
    version: Future[str] = field(default_factory=Future)
    outcome: Future[dict[int, Prediction | DataError]] = field(default_factory=Future)
    is_canceled: bool = False
    deltas: SimpleQueue[Delta | None] = field(default_factory=SimpleQueue)  # None ends it

    def received(self) -> Iterator[Delta]:
        """Yield the deltas as they come, and raise the job's error. A slow reader holds up nobody else."""
        yield from iter(self.deltas.get, None)
        self.outcome.result()


class _Progress(NamedTuple):
    """What is left of a job, and what it has so far."""

    waiting: deque[Generation]
    running: list[Generation]
    unread: deque[int]
    predictions: dict[int, Prediction | DataError]


class _Update(NamedTuple):
    change: Callable[[], object]
    deadline: float
    done: Future[None]


class Batcher:
    """Runs the jobs of any threads together.

    Args:
        form: The form of the rows that are classified, if the model classifies.
        version: Function that returns the name of the model's weights.
    """

    def __init__(self, engine: Engine, form: Form | None, version: Callable[[], str]) -> None:
        self._engine = engine
        self._form = form
        self._version = version
        self._thread = ThreadPoolExecutor(1)
        self._new = deque[Job]()
        self._updates = deque[_Update]()
        self._jobs: dict[Job, _Progress] = {}
        self._is_closed = threading.Event()

    def submit(self, job: Job) -> Job:
        """Let a job begin with the next forward, and return it."""
        self._new.append(job)
        self._thread.submit(self._work)
        return job

    def update(self, change: Callable[[], object]) -> None:
        """Call a function that changes the weights, while no job runs. Return when it is done, or raise its error."""
        update = _Update(change, time.monotonic() + _UPDATE_TIMEOUT, Future())
        self._updates.append(update)
        self._thread.submit(self._work)
        update.done.result()

    def close(self) -> None:
        """Cancel all jobs, now and later."""
        self._is_closed.set()

    def _work(self) -> None:
        while self._new or self._jobs or self._updates:
            if self._updates and not self._jobs:
                self._apply(self._updates.popleft())
                continue
            while self._has_news():
                self._begin(self._new.popleft())
            try:
                self._generate()
                self._classify()
            except Exception as failure:  # the requests report it
                for job in list(self._jobs):
                    self._end(job, failure)
            for job, progress in list(self._jobs.items()):
                error = next((generation.error for generation in progress.running if generation.error), None)
                progress.running[:] = [generation for generation in progress.running if generation.ending is None]
                is_done = not (progress.waiting or progress.running or progress.unread)
                if is_done or error or job.is_canceled or self._is_closed.is_set():
                    self._end(job, error)

    def _has_news(self) -> bool:
        return bool(self._new) and not (self._updates and time.monotonic() > self._updates[0].deadline)

    def _apply(self, update: _Update) -> None:
        self._engine.forget()
        try:
            update.change()
        except Exception as error:
            update.done.set_exception(error)
        else:
            update.done.set_result(None)

    def _begin(self, job: Job) -> None:
        for choice, generation in enumerate(job.generations):
            generation.listener = partial(_tell, job, choice)
        by_length = sorted(range(len(job.rows)), key=lambda index: len(str(job.rows[index][0])))
        self._jobs[job] = _Progress(deque(job.generations), [], deque(by_length), {})
        job.version.set_result(self._version())

    def _generate(self) -> None:
        for progress in self._jobs.values():
            while progress.waiting and len(progress.running) < _COMPLETIONS_AT_A_TIME:
                progress.running.append(progress.waiting.popleft())
                self._engine.decoder.add(progress.running[-1])
        if any(progress.running for progress in self._jobs.values()):
            self._engine.decoder.step(self._others_wait)

    def _others_wait(self) -> bool:
        return self._has_news() or any(job.is_canceled or left.unread for job, left in self._jobs.items())

    def _classify(self) -> None:
        taken = [
            (job, progress.unread.popleft())
            for job, progress in self._jobs.items()
            for _ in range(min(_ROWS_AT_A_TIME, len(progress.unread)))
        ]
        if taken:
            assert self._form is not None
            rows = [job.rows[index] for job, index in taken]
            results = self._engine.answer(self._form, rows, [place for _, place in rows])
            for (job, index), result in zip(taken, results, strict=True):
                self._jobs[job].predictions[index] = result

    def _end(self, job: Job, error: Exception | None) -> None:
        progress = self._jobs.pop(job)
        for generation in progress.running:
            generation.end("canceled")
        if error:
            job.outcome.set_exception(error)
        else:
            job.outcome.set_result(progress.predictions)
        job.deltas.put(None)


def _tell(job: Job, choice: int, text: str, ending: Ending | None) -> None:
    if ending in (None, "stop", "length"):
        job.deltas.put(Delta(choice, text, ending))
