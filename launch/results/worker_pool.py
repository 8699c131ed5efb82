"""A pool of Ray Data's actors, each with a run's `Predictor`. The head hands out the work, and loads no model.

The head writes all items into one file, of which a task is a range of bytes. So a task whose machine is lost can run
again anywhere, and the head's memory does not grow with the work.

Ray Data leaves up to three idle actors on the head.
"""

from __future__ import annotations

import io
import json
import logging
import os
import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, redirect_stderr
from itertools import pairwise
from pathlib import Path
from queue import Empty, Queue
from threading import Event, Thread
from typing import IO, Any, NamedTuple

import pyarrow as pa
import ray
import torch

from actors.cluster.autoscaler import seconds_to_wait
from actors.cluster.lender import Lent, pieces, start_lender
from actors.cluster.ray_private import without_data_autoscaler
from launch.jobs.job_client import INPUTS_PACKAGE
from launch.results.held import no_copy
from launch.results.lent_run import LentRun
from launch.results.predictor import Predictor
from launch.results.worker_room import Room, find_room
from launch.runtime.cluster import connect
from launch.terminal.console import plain_console
from zoray.errors import ResourceError, ZorayError, reason
from zoray.ledger.log import Ledger
from zoray.own_process import OwnProcess
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import JOB_CONFIG
from zoray.schema import RunConfig
from zoray.system import pulse
from zoray.system.files import scratch_folder

Work = Callable[[Predictor, list[Any]], list[Any]]
"""A function that a worker runs on some items, with a result for each."""

_MOST_CHUNKS = 16
"""Chunks of a task. Many rows sort into well-filled batches."""

_TASKS_EACH = 4
"""Tasks for each process, if there is enough work, so that a fast machine can take more than a slow one."""

_MOST_DEATHS = 5
"""Processes that may die with one task before the command gives up. Ray Data would try forever."""

_PULSE_SECONDS = 5.0
"""How often each process tells the head that it lives."""

_SILENT_SECONDS = 90.0
_STUCK_SECONDS = 1800.0
"""Seconds without a word, and without progress, after which a process with a task is ended."""

_QUIET_SECONDS = 60.0
_ROOM_TIMEOUT = 1800.0
"""Seconds without any process after which the user is told, and after which the command gives up."""


class _Job(NamedTuple):
    run: LentRun
    step: int
    items: Path
    work: Work


class _Reply(NamedTuple):
    """The results of a task or why it has none, and the warnings that it has printed."""

    results: list[Any] | ZorayError
    warnings: list[str]


class WorkerPool:
    """Runs the work of one command, from a job on the cluster's head."""

    def __init__(self) -> None:
        self._room: Room | None = None
        self._warnings: set[str] = set()

    def map(
        self,
        run: tuple[RunFolder, RunConfig, Ledger],
        step: int,
        work: Work,
        chunks: Callable[[int], Iterable[list[Any]]],
        has_data: bool = False,
    ) -> Iterator[tuple[Any, Any]]:
        """Load a step's model on the workers, and yield each item in its order, with its result.

        Args:
            chunks: Function from the number of processes that there is room for to the items, in small lists.
            has_data: Whether the work reads the run's data.

        Raises:
            ResourceError: No worker has room, or the work has failed there.
            ZorayError: The work has raised it.
        """
        if self._room is None:  # later, the processes of the previous call may still have that room
            _connect()
            self._room = find_room(run[1], has_data)
            _say(self._room.text)
        room = self._room
        with ExitStack() as stack:
            try:
                scratch = stack.enter_context(scratch_folder()).absolute()
                job = _Job(LentRun.of(*run, step, has_data, scratch), step, scratch / "items", work)
                items = stack.enter_context(job.items.open("w+b"))
                early = stack.enter_context((scratch / "replies").open("w+b"))
                offsets = [0]
                for chunk in chunks(room.processes):
                    offsets.append(offsets[-1] + items.write(pickle.dumps(chunk)))
                items.flush()
            except OSError as error:
                raise no_copy(error) from error
            stride = max(1, min(_MOST_CHUNKS, len(offsets) // (_TASKS_EACH * room.processes)))
            tasks = list(pairwise([*offsets[:-1:stride], offsets[-1]]))
            if not tasks:
                return
            lender = start_lender([*job.run.files, Lent.of(scratch, [job.items])])
            stack.callback(ray.kill, lender)
            replies = self._checked(_with_timeout(_replies(job, lender, tasks, room), lender))
            for (start, stop), results in zip(tasks, _in_order(replies, tasks, early), strict=True):
                yield from zip(_unpickled(os.pread(items.fileno(), stop - start, start)), results, strict=True)

    def _checked(self, replies: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, list[Any]]]:
        """Yield the results of each reply, or raise its error. Print each warning once."""
        for start, pickled in replies:
            results, warnings = pickle.loads(pickled)
            for warning in warnings:
                if warning not in self._warnings:
                    _say(warning)
                self._warnings.add(warning)
            if isinstance(results, ZorayError):
                raise results
            yield start, results


def _connect() -> None:
    """Join the job's cluster. The workers need not unpack the rows that were uploaded for it."""
    job = json.loads(os.environ.get(JOB_CONFIG, "{}"))
    if modules := job.get("runtime_env", {}).pop("py_modules", None):
        if needed := [uri for uri in modules if not uri.startswith(INPUTS_PACKAGE)]:  # an empty list fails in Ray
            job["runtime_env"]["py_modules"] = needed
        os.environ[JOB_CONFIG] = json.dumps(job)
    os.environ["RAY_DATA_USAGE_DISABLED"] = "1"  # or Ray Data asks for a Prometheus, and leaves one more actor
    connect()


def _replies(job: _Job, lender: Any, tasks: list[tuple[int, int]], room: Room) -> Iterator[tuple[int, bytes]]:
    """Yield the first byte of each task and its pickled `_Reply`, as they arrive."""
    from ray.data import ActorPoolStrategy, DataContext, from_items

    if not os.environ.get("ZORAY_DEBUG"):
        logging.getLogger("ray.data").setLevel(logging.CRITICAL)
    context = DataContext.get_current()
    context.enable_progress_bars = False
    context.print_on_execution_start = False
    context.execution_no_progress_timeout_s = -1  # a task may be a whole evaluation
    size = min(room.processes, len(tasks))
    dataset: Any = from_items([{"start": start, "stop": stop} for start, stop in tasks], override_num_blocks=len(tasks))
    dataset = dataset.map_batches(
        # The first base and the pickled job let a user's own `launch` come first on a worker's path.
        type("ZorayPredictor", (OwnProcess, _Worker), {}),
        fn_constructor_args=(pickle.dumps(job), lender, "GPU" in room.needs),
        batch_size=1,
        batch_format="pyarrow",
        # A task stays with its actor. So the pool must shrink at the end, for a lost one to restart in that room.
        compute=ActorPoolStrategy(min_size=1, initial_size=size, max_size=size, max_tasks_in_flight_per_actor=1),
        **room.options,
    )
    with without_data_autoscaler():
        for batch in dataset.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=0):
            yield from zip(batch["start"].to_pylist(), batch["reply"].to_pylist(), strict=True)


def _with_timeout(replies: Iterator[tuple[int, bytes]], lender: Any) -> Iterator[tuple[int, bytes]]:
    """Yield the replies. Ray Data would wait for a worker without a word, and forever."""
    arrived: Queue[tuple[int, bytes] | Exception | None] = Queue(maxsize=4)

    def receive() -> None:
        try:
            for reply in replies:
                arrived.put(reply)
            arrived.put(None)
        except Exception as error:  # Ray Data has many kinds
            arrived.put(error)

    Thread(target=receive, daemon=True).start()
    timeout = max(_QUIET_SECONDS, seconds_to_wait(_ROOM_TIMEOUT))
    was_alone = False
    while True:
        try:
            reply = arrived.get(timeout=_PULSE_SECONDS)
        except Empty:
            for name, actor in ray.get(lender.take_stalled.remote(_SILENT_SECONDS, _STUCK_SECONDS)).items():
                _say(f"the {name} stands still: it is ended, and another computes its rows")
                ray.kill(actor, no_restart=False)
            alone = ray.get(lender.seconds_alone.remote())
            if alone > timeout:
                what = f"No worker has had room for the model for {timeout / 60:.0f} min."
                advice = "add a machine, or fetch the run with `zoray copy`, and use it here"
                raise ResourceError(what, advice=advice) from None
            if alone > _QUIET_SECONDS and not was_alone:
                _say("no worker has been at work for a minute: waiting for one to start, or to have room")
            was_alone = alone > _QUIET_SECONDS
            continue
        if reply is None:
            return
        if isinstance(reply, Exception):
            raise _failed(reason(getattr(reply, "cause", None) or reply)) from reply
        yield reply


def _failed(why: str) -> ResourceError:
    advice = "check their memory, and their logs in Ray's dashboard"
    return ResourceError(f"The work has failed on the workers: {why}.", advice=advice)


def _in_order(
    replies: Iterator[tuple[int, list[Any]]], tasks: list[tuple[int, int]], early: IO[bytes]
) -> Iterator[Any]:
    """Yield the results of each task. Those that come early wait in a file, so that a lost task holds up no other."""
    offsets: dict[int, int] = {}
    for wanted, _ in tasks:
        while wanted not in offsets:
            start, results = next(replies)
            offsets[start] = early.seek(0, os.SEEK_END)
            pickle.dump(results, early)
        early.seek(offsets.pop(wanted))
        yield pickle.load(early)
    next(replies, None)  # lets Ray Data end its actors


def _unpickled(chunks: bytes) -> list[Any]:
    stream = io.BytesIO(chunks)
    items = []
    while stream.tell() < len(chunks):
        items += pickle.load(stream)
    return items


def _say(text: str) -> None:
    plain_console(stderr=True).print(text)


def _pulse(lender: Any, has_task: Callable[[], bool], changed: Event) -> None:
    """Tell the head that this process lives, and whether its task advances."""
    context = ray.get_runtime_context()
    name = f"process {str(context.get_actor_id())[:8]} on {os.uname().nodename}"
    count = None
    while True:
        changed.clear()
        has_advanced = pulse.count() != count or pulse.is_waiting()
        count = pulse.count()
        lender.note_borrower.remote(name, context.current_actor if has_task() else None, has_advanced)
        changed.wait(_PULSE_SECONDS)


class _Worker:
    """One actor of the pool. It loads the model with its first task, because Ray Data hides a constructor's error."""

    def __init__(self, job: bytes, lender: Any, has_gpu: bool) -> None:
        if not has_gpu:
            os.environ["CUDA_VISIBLE_DEVICES"] = ""  # Ray may show those that other work has reserved
        os.environ.setdefault(JOB_CONFIG, "{}")  # as in the job itself, a model that does not fit is refused
        self._job: _Job = pickle.loads(job)
        self._lender = lender
        self._predictor: Predictor | None = None
        self._renamed: dict[str, str] = {}
        self._cleanup = ExitStack()
        self._has_task = Event()
        self._changed = Event()
        Thread(target=_pulse, args=(lender, self._has_task.is_set, self._changed), daemon=True).start()

    def __call__(self, tasks: Any) -> Any:
        starts = tasks["start"].to_pylist()
        self._has_task.set()
        self._changed.set()
        try:
            replies = [pickle.dumps(self._reply(*task)) for task in zip(starts, tasks["stop"].to_pylist(), strict=True)]
        finally:
            self._has_task.clear()
            self._changed.set()
        return pa.table({"start": starts, "reply": replies})

    def __del__(self) -> None:
        self._cleanup.close()

    def _reply(self, start: int, stop: int) -> _Reply:
        results: list[Any] | ZorayError
        with redirect_stderr(io.StringIO()) as printed:
            try:
                if ray.get(self._lender.count_attempt.remote(start)) > _MOST_DEATHS:
                    raise _failed(f"{_MOST_DEATHS} processes have died on the same rows")
                items = _unpickled(b"".join(pieces(self._lender, self._job.items, start, stop)))
                with pulse.waiting(pulse.LONGEST_PREPARATION):
                    predictor = self._loaded()
                results = self._job.work(predictor, items)
            except ZorayError as error:
                results = error
                for name in ("what", "where", "advice"):
                    setattr(error, name, (text := getattr(error, name)) and self._as_on_head(text))
        warnings = [self._as_on_head(line) for line in printed.getvalue().splitlines() if line.startswith("warning: ")]
        return _Reply(results, warnings)

    def _loaded(self) -> Predictor:
        if self._predictor is None:
            try:
                home = self._cleanup.enter_context(scratch_folder())
                with self._job.run.opened(self._lender, home, self._renamed) as (folder, config, ledger):
                    torch.set_num_threads(config.threads_per_replica)
                    self._predictor = Predictor(folder, config, ledger, self._job.step)
                self._predictor.count_progress()
            except ZorayError:
                raise
            except OSError as error:
                what = f"A worker cannot fetch the run from the head: {reason(getattr(error, 'cause', error))}."
                advice = "set ZORAY_CACHE there to a folder with room"
                raise ResourceError(what, where=os.uname().nodename, advice=advice) from error
        return self._predictor

    def _as_on_head(self, text: str) -> str:
        for here, there in self._renamed.items():
            text = text.replace(here, there)
        return text
