"""Tokenizes the pieces of large data as Ray tasks, for the replica that reads the rows.

The tasks reserve no CPU: the run's replicas may hold them all, and are idle until the data are ready. So this module
places the tasks, one for each CPU of a machine. A piece whose task fails is tokenized by the replica itself. That
raises the error of a bad row as a small file would, and a machine that is lost costs only time.

A task that is no longer needed runs to its end. If it were cancelled just as Ray sends it to a worker, Ray would abort
the replica's process.
"""

from __future__ import annotations

import logging
import os
import pickle
from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.ray_private import draining_nodes
from zoray.errors import RunError, reason
from zoray.run.identity import code_digest
from zoray.schema import RunConfig
from zoray.system import pulse

if TYPE_CHECKING:
    from zoray.data.parallel import Job, Piece

_log = logging.getLogger(__name__)

_TASK_TIMEOUT = 120.0
"""Seconds to wait for a task, whose process may have to import the libraries first."""

_TASK_BYTES = 512 << 20
"""Memory of a task's process that has imported the libraries itself."""

_MOST_ELSEWHERE = 4
_SHARE_ELSEWHERE = 1 / 8
"""Most tasks on another machine, and their share of its memory. Its replica may be loading the model."""


class _Recipe(NamedTuple):
    """What a worker makes its job from, and the hashes that it must arrive at."""

    config: RunConfig
    run: str
    form: int
    signature: tuple[str, str]


class _Sent(NamedTuple):
    piece: Piece
    node: str
    call: Any


def as_ray_tasks(config: RunConfig, run: str, job: Job, pieces: Iterator[Piece]) -> Iterator[bytes]:
    """Be the `Spread` of a replica in Ray, once `config` and the run's address are bound."""
    free = deque(_slots())
    if len(free) < 2:
        yield from (job(piece) for piece in pieces)
        return
    recipe = pickle.dumps(_Recipe(config, run, job.form, (job.signature(), code_digest())))
    task = _remote_task()
    pending: deque[_Sent] = deque()
    failed: set[str] = set()

    def take_oldest() -> bytes:
        piece, node, call = pending.popleft()
        if node in failed:
            return job(piece)
        try:
            with pulse.waiting(_TASK_TIMEOUT):
                draft: bytes = ray.get(call, timeout=_TASK_TIMEOUT)
        except RayError as error:
            draft = job(piece)
            failed.add(node)
            cause = reason(getattr(error, "cause", None) or error)
            _log.warning("tokenizing goes on without the tasks on Ray's node %s: %s", node[:8], cause)
            return draft
        free.append(node)
        return draft

    for piece in pieces:
        while pending and failed.issuperset(free):
            yield take_oldest()
        while free and free[0] in failed:
            free.popleft()
        if not free:
            yield job(piece)
            continue
        node = free.popleft()
        pending.append(_Sent(piece, node, task.options(**_placed_on(node)).remote(recipe, pickle.dumps(piece))))
    while pending:
        yield take_oldest()


def _slots() -> list[str]:
    """Return a machine for each task that may run at a time, first this one."""
    from zoray.data.parallel import MAX_WORKERS, usable_cpus
    from zoray.system.devices import free_host_bytes

    here = ray.get_runtime_context().get_node_id()
    draining = draining_nodes()
    slots = [here] * min(usable_cpus(), free_host_bytes() // _TASK_BYTES)
    for node in ray.nodes():  # type: ignore[no-untyped-call]
        if node["Alive"] and node["NodeID"] != here and node["NodeID"] not in draining:
            resources = node["Resources"]  # a head that takes no replicas has no CPU
            room = resources.get("memory", 0) * _SHARE_ELSEWHERE / _TASK_BYTES
            slots += [node["NodeID"]] * int(min(_MOST_ELSEWHERE, resources.get("CPU", 0), room))
    return slots[:MAX_WORKERS]


def _placed_on(node: str) -> dict[str, Any]:
    """Return the options of a task on a machine. If this process is a fork, it is one of that machine's server."""
    context = ray.get_runtime_context()
    options: dict[str, Any] = {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False)}
    if command := context.runtime_env.get("py_executable"):
        options["runtime_env"] = {"py_executable": command.replace(context.get_node_id(), node)}
    return options


def _remote_task() -> Any:
    def tokenize(recipe: bytes, piece: bytes) -> bytes:
        # Pickled by value, with bytes as arguments: a user's own `actors` may come first on the worker's path.
        import importlib

        importlib.import_module("zoray.own_process")
        draft: bytes = importlib.import_module("actors.cluster.tokenizing").run_task(recipe, piece)
        return draft

    options: dict[str, Any] = {"num_cpus": 0, "max_retries": 0, "enable_task_events": False}
    return ray.remote(**options)(tokenize)


def run_task(recipe: bytes, piece: bytes) -> bytes:
    """Return the draft of a piece, in a worker. The arguments are pickles from a replica of the same Ray job."""
    return _job_of(recipe)(pickle.loads(piece))


@lru_cache(maxsize=1)
def _job_of(pickled: bytes) -> Job:
    import gc

    from zoray.data.load import task_of_worker
    from zoray.data.parts.with_run import RunTokens
    from zoray.model.weights.source import load_tokenizer

    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # each CPU has a task
    config, run, form, signature = pickle.loads(pickled)
    tokens = RunTokens(run, may_write=False) if run else None
    job = task_of_worker(config, load_tokenizer(config.model_keys), tokens).job_of_form(form)
    if (job.signature(), code_digest()) != signature:
        raise RunError(f"{os.uname().nodename} has another tokenizer, task or version of Zoray than the replica.")
    gc.freeze()  # later collections can skip the libraries
    return job
