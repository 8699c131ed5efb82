"""Zoray's commands, run as a user runs them, and TRL's trainers."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.support.common import IS_TINY, ROOT
from tests.support.local_run import LocalRun
from zoray.errors import NumericsError
from zoray.ledger.evaluation import Evaluation
from zoray.run.folder import RunFolder
from zoray.run_file.load import dump
from zoray.schema import RunConfig


def zoray(*words: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run a command of Zoray to its end."""
    command = [sys.executable, "-m", "zoray", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, env=_environment())


def train_on_rewards(*words: str, folder: Path) -> None:
    """Run `zoray train`, and raise if it fails. A tiny model may earn no reward, and then fails after its last step."""
    done = zoray("train", *words, folder=folder)
    output = done.stdout + done.stderr
    lacks_signal = done.returncode == NumericsError.exit_code and "no step had a signal" in " ".join(output.split())
    if done.returncode and not (IS_TINY and lacks_signal):
        raise ChildProcessError(output)


def start(folder: Path, *words: str) -> subprocess.Popen[bytes]:
    """Start `zoray train` or `zoray resume` in the background. What it prints is in the folder's output.txt."""
    command = [sys.executable, "-m", "zoray", *words]
    with (folder / "output.txt").open("ab") as log:
        return subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, env=_environment())


def trl_adapter(config: RunConfig, folder: Path) -> Path:
    """Let TRL train a run into a folder, and return that. An adapter that it has trained there for this run is kept."""
    run_file = folder.with_name(f"{folder.name}.yaml")
    text = dump(config)
    if (folder / "adapter_model.safetensors").exists() and run_file.read_text() == text:
        return folder
    shutil.rmtree(folder, ignore_errors=True)
    run_file.write_text(text)
    command = [sys.executable, "-m", "benchmarks.support.trl_peer", run_file, folder]
    subprocess.run(command, cwd=ROOT, env=_environment() | {"HF_HUB_DISABLE_TELEMETRY": "1"}, check=True)
    return folder


def load_adapter(model: Any, folder: Path) -> None:
    """Give a model the adapter that TRL has saved."""
    from peft import load_peft_weights, set_peft_model_state_dict

    assert not set_peft_model_state_dict(model, load_peft_weights(str(folder))).unexpected_keys


def evaluate(run: LocalRun) -> Evaluation:
    """Evaluate as a replica of the command does, with the shortcuts of its passes."""
    return Evaluation.total(map(run.worker.evaluate, map(run.batches.of_evaluation, range(run.task.eval_batches))))


def rows(run: Path) -> list[dict[str, Any]]:
    """The rows of a run's metrics/steps.jsonl."""
    return list(RunFolder(run).rows("steps"))


def _environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT)}
