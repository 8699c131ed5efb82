"""One trainer in a process of its own, which takes a step whenever it is asked. So two can be timed in turn."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.support.common import peak_memory
from zoray.model.forward.batch import join_batches
from zoray.run_file.load import load
from zoray.schema import RunConfig

PLAIN_FORWARDS: dict[str, Any] = {"plain": True}
"""In place of TRL's settings: the peer of SPSA, which runs as many rows through transformers, with the loss."""

_PRODUCTS = {"mm", "addmm", "addmm_", "bmm", "baddbmm", "_linear_pointwise"}


class Measured(NamedTuple):
    """A step.

    Attributes:
        peak: Bytes that the process has had at most since its start: those of its GPU, or else resident ones.
        generated: Number of tokens that it sampled.
    """

    seconds: float
    peak: int
    generated: int


def now() -> float:
    """Return the time at which the device has done all that it was given."""
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.perf_counter()


class ProductTime(TorchDispatchMode):
    """Adds up the seconds in matrix products, those of attention's kernels too."""

    seconds = 0.0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation, and time it if it is a product."""
        name = func.overloadpacket.__name__
        if name not in _PRODUCTS and "attention" not in name:
            return func(*args, **kwargs or {})
        started = now()
        result = func(*args, **kwargs or {})
        self.seconds += now() - started
        return result


@contextmanager
def stepper(run_file: Path, trl_settings: dict[str, Any] | None = None) -> Iterator[Callable[..., Measured]]:
    """Load Zoray, or TRL with some settings. Yield a function that takes a step.

    With `only_products=True`, a step of Zoray reports the time of `ProductTime`.
    """
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=_serve, args=(there, run_file, trl_settings))
    process.start()
    there.close()

    def reply() -> Any:
        try:
            return here.recv()
        except EOFError:
            raise ChildProcessError(f"{'Zoray' if trl_settings is None else 'TRL'} failed; see above") from None

    def step(only_products: bool = False) -> Measured:
        here.send(only_products)
        return reply()

    try:
        reply()
        yield step
    finally:
        here.close()  # it ends when it waits for its next step
        process.join()


def _serve(connection: Connection, run_file: Path, trl_settings: dict[str, Any] | None) -> None:
    os.dup2(2, 1)  # the report has the standard output to itself
    config = load(run_file)
    torch.set_num_threads(config.threads_per_replica)
    with suppress(EOFError, ConnectionError):
        if trl_settings is None:
            _zoray(connection, config)
        elif trl_settings == PLAIN_FORWARDS:
            _forwards(connection, config)
        else:
            _trl(connection, config, run_file.with_suffix(""), trl_settings)


def _zoray(connection: Connection, config: RunConfig) -> None:
    from tests.support.local_run import LocalRun
    from zoray.system.devices import prepare_gpu

    if config.gpus_per_replica:
        prepare_gpu(config.dtype)
    run = LocalRun(config, device="cuda" if config.gpus_per_replica else "cpu")
    steps = run.steps()
    connection.send(None)
    while True:
        products = ProductTime() if connection.recv() else None
        started = now()
        with products or nullcontext():
            next(steps)
        seconds = products.seconds if products else now() - started
        report = run.task.objective.report()
        connection.send(Measured(seconds, _peak(), report.tokens if report else 0))


def _trl(connection: Connection, config: RunConfig, folder: Path, settings: dict[str, Any]) -> None:
    from transformers import TrainerCallback

    from benchmarks.support.trl_peer import make_trainer

    torch.backends.cuda.enable_cudnn_sdp(False)  # it would build a plan for each new width
    trainer = make_trainer(config, folder, {"logging_steps": 1, "disable_tqdm": True, **settings})

    class InTurn(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            connection.send(None)

        def on_step_begin(self, *_: Any, **__: Any) -> None:
            connection.recv()
            self.started = now()

        def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
            generated = logs.get("completions/mean_length", 0) * trainer.args.per_device_train_batch_size
            connection.send(Measured(now() - self.started, _peak(), round(generated)))

    trainer.add_callback(InTurn())
    trainer.train()


@torch.inference_mode()
def _forwards(connection: Connection, config: RunConfig) -> None:
    from transformers import AutoModelForCausalLM

    from zoray.model.weights.source import load_tokenizer
    from zoray.step.loading.task import load_task
    from zoray.step.plan import pass_batches

    device = "cuda" if config.gpus_per_replica else "cpu"
    model = AutoModelForCausalLM.from_pretrained(config.model, dtype=config.dtype).to(device)
    task = load_task(config, load_tokenizer(config.model_keys))
    connection.send(None)
    for step in itertools.count():
        passes = [pass_batches(config.plan, task, config.seed, step, part) for part in range(len(config.plan.passes))]
        joined = [join_batches([dict(batch) for batch in batches] * 2) for batches in passes]  # both signs
        connection.recv()
        started = now()
        for batch in joined:
            model(**{name: batch[name].to(device) for name in ("input_ids", "labels")}, use_cache=False)
        connection.send(Measured(now() - started, _peak(), 0))


def _peak() -> int:
    if torch.cuda.is_initialized():
        return torch.cuda.max_memory_allocated()
    return int(peak_memory() * 2**20)
