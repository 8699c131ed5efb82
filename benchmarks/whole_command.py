"""A whole `zoray train` beside TRL's `SFTTrainer`, on all cores: python -m benchmarks.whole_command DATA.

DATA is that of benchmarks.learning. Both sides train the same LoRA adapter for 20 steps of 8 rows of E2E, and evaluate
96 rows before and after. Both tokenize the data, and have the model on disk. Zoray has its default replicas and
threads. TRL runs without checkpointing, and its fastest setting counts. Zoray evaluates both adapters for the table.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil
import torch

from benchmarks.commands import evaluate, load_adapter, rows, start
from benchmarks.common import MODEL, ROOT, Row, write_section
from benchmarks.real_length import memory_row, products_row
from benchmarks.stepper import ProductTime
from tests.support.local_run import LocalRun
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.system.cpus import physical_cores

HELD_OUT = 96
RUN_FILE = {"optimizer": "adamw", "max_steps": 20, "batch_size": 8, "learning_rate": 3e-3}
LOSS_MARGIN = 0.02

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
    command = [sys.executable, "-m", "benchmarks.trl_sft", *arguments]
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


def compare(folder: Path, model: str, keys: Sequence[str], settings: Sequence[str]) -> tuple[list[Row], RunFolder]:
    """Return the rows of the command on the data in a folder, and Zoray's run."""
    ours, run = train_zoray(folder, model, keys)
    theirs, setting = min((train_trl(run, folder / setting), setting) for setting in settings)
    config = run.config()
    torch.set_num_threads(physical_cores())
    our_loss = run.last("evaluations")["loss"]
    their_loss = loss_of(config, folder / setting)
    ratio = ours.seconds / theirs.seconds
    in_steps = sum(row["seconds"] for row in rows(run.path))
    timed = f"{ratio:.2f}; {ours.seconds:.0f} s / {theirs.seconds:.0f} s {setting}; Zoray's steps take {in_steps:.0f} s"
    losses = f"{our_loss:.3f}; {their_loss:.3f}"
    is_as_low = our_loss <= their_loss + LOSS_MARGIN
    measured = [
        Row(f"`zoray train` / TRL's fastest, both in {config.dtype}", timed, "≤ 0.5", ratio <= 0.5),
        Row("command: held-out loss; TRL's", losses, f"≤ TRL's + {LOSS_MARGIN}", is_as_low),
        products_row("command", ours.seconds, product_seconds(config)),
    ]
    if not config.gpus_per_replica:  # the host's memory is not what limits a GPU's run
        measured.append(memory_row("command", ours.peak, theirs.peak))
    return measured, run


def main() -> None:
    """Write the section `whole-command` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--settings", nargs="+", choices=TRL_SETTINGS, default=list(TRL_SETTINGS))
    args = parser.parse_args()
    os.environ.pop("OMP_NUM_THREADS", None)
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_data(folder, *(read_e2e(args.data / "e2e" / f"{split}.jsonl") for split in ("train", "validation")))
        measured, _ = compare(folder, MODEL, [f"dtype={args.dtype}"], args.settings)
    write_section(
        "whole-command", "A whole command", "python -m benchmarks.whole_command DATA", measured, options=False
    )


if __name__ == "__main__":
    main()
