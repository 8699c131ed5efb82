"""A whole `zoray train` beside TRL's `SFTTrainer`, on all cores.

Both sides train the same LoRA adapter, and evaluate before and after. Both tokenize the data, and have the model on
disk. Zoray has its default replicas and threads. TRL runs without checkpointing, and its fastest setting counts. Zoray
evaluates both adapters.

The sides shuffle differently, so they read the same rows only in whole epochs. Zoray's memory is that of all its
processes, including Ray's.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import torch

from benchmarks.support.commands import evaluate, load_adapter, rows, start
from benchmarks.support.common import ROOT, sized
from benchmarks.support.figures import Figure, compared
from benchmarks.support.stepper import ProductTime
from tests.support.local_run import LocalRun
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.system.cpus import physical_cores

HELD_OUT = 96
RUN_FILE = {"optimizer": "adamw", "max_steps": sized(20, 2), "batch_size": 8, "learning_rate": 3e-3}

TRL_SETTINGS = {
    "padded": {},
    "grouped by length": {"train_sampling_strategy": "group_by_length"},
}


class Spent(NamedTuple):
    """The seconds of a command, and the peak of its processes' bytes. Pages that they share count once."""

    seconds: float
    peak: int


def watch(process: subprocess.Popen[bytes], log: Path) -> Spent:
    """Wait for a command that has just been started."""
    started = time.perf_counter()
    root = psutil.Process(process.pid)
    peak = 0
    while process.poll() is None:
        with suppress(psutil.Error):  # one has ended meanwhile
            peak = max(peak, sum(member.memory_full_info().pss for member in (root, *root.children(recursive=True))))
        with suppress(subprocess.TimeoutExpired):
            process.wait(3)
    if process.returncode:
        raise ChildProcessError(f"{process.args} failed:\n{log.read_text()}")
    return Spent(time.perf_counter() - started, peak)


def write_data(folder: Path, train: Sequence[dict[str, str]], held_out: Sequence[dict[str, str]]) -> None:
    """Write rows with a prompt and a completion."""
    for name, data in (("train", train), ("eval", held_out[:HELD_OUT])):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in data))


def read_e2e(path: Path) -> list[dict[str, str]]:
    """Return rows of E2E as prompts and completions."""
    data = map(json.loads, path.read_text().splitlines())
    return [{"prompt": f"{row['facts']}\nText:", "completion": f" {row['text']}"} for row in data]


def train_zoray(folder: Path, model: str, keys: Sequence[str], name: str = "timed") -> tuple[Spent, RunFolder]:
    """Run the command on the data in a folder."""
    task = {"train": "train.jsonl", "eval": "eval.jsonl"}
    (folder / "run.yaml").write_text(json.dumps({"model": model, "task": task, **RUN_FILE}))
    os.environ["ZORAY_CACHE"] = str(folder / f"cache-{name}")
    spent = watch(start(folder, "train", "run.yaml", f"run_name={name}", *keys), folder / "output.txt")
    return spent, RunFolder(folder / "runs" / name)


def train_trl(run: RunFolder, folder: Path) -> Spent:
    """Let TRL evaluate, train and evaluate as a run of Zoray has, with the setting that the folder is named for."""
    config = run.config()
    lora = config.trainable.lora
    settings = {
        "max_steps": config.max_steps,
        "per_device_train_batch_size": config.batch_size,
        "learning_rate": config.peak_rate,
        "bf16": config.dtype == "bfloat16",
        "model_init_kwargs": {"dtype": config.dtype},
        "use_cpu": not config.gpus_per_replica,
        **TRL_SETTINGS[folder.name],
    }
    adapter = {"r": lora.r, "lora_alpha": lora.lora_alpha, "target_modules": lora.target_modules}
    arguments = [config.model, config.task.train, config.task.eval, folder, json.dumps(settings), json.dumps(adapter)]
    # The allocator has the settings that a replica gives it.
    allocator = (
        "glibc.malloc.tcache_count=0:glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=99999999999"
    )
    variables = {"OMP_NUM_THREADS": str(physical_cores()), "HF_HUB_DISABLE_TELEMETRY": "1", "GLIBC_TUNABLES": allocator}
    command = [sys.executable, "-m", "benchmarks.support.trl_sft", *arguments]
    log = folder.with_suffix(".txt")
    with log.open("wb") as output:
        return watch(subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stdout=output, stderr=output), log)


def loss_of(config: RunConfig, adapter: Path) -> float:
    """Return the held-out loss of TRL's adapter, as a run reports it."""
    run = LocalRun(config, device=config.device)
    load_adapter(run.model, adapter)
    return evaluate(run).loss


def product_seconds(config: RunConfig) -> float:
    """Return the time of the matrix products of a run's steps and of its two evaluations, in one process."""
    run = LocalRun(config, device=config.device)
    steps = run.steps()
    with ProductTime() as of_steps:
        list(steps)
    with ProductTime() as of_evaluation:
        evaluate(run)
    return of_steps.seconds + 2 * of_evaluation.seconds


def compare(folder: Path, model: str, keys: Sequence[str], settings: Sequence[str]) -> tuple[list[Figure], RunFolder]:
    """Return the figures of the command on the data in a folder, and Zoray's run."""
    ours, run = train_zoray(folder, model, keys)
    theirs, setting = min((train_trl(run, folder / setting), setting) for setting in settings)
    config = run.config()
    torch.set_num_threads(physical_cores())
    our_loss = run.last("evaluations")["loss"]
    their_loss = loss_of(config, folder / setting)
    in_steps = sum(row["seconds"] for row in rows(run.path))
    measured = [
        Figure(
            "time",
            **compared(ours.seconds, theirs.seconds),
            in_steps=in_steps,
            products=product_seconds(config),
            setting=setting,
        ),
        Figure("loss", ours=our_loss, baseline=their_loss),
    ]
    if not config.gpus_per_replica:  # the host's memory is not what limits a GPU's run
        measured.append(Figure("memory", **compared(ours.peak / 2**20, theirs.peak / 2**20)))
    return measured, run
