"""Zoray's commands, run as a user runs them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.common import ROOT
from zoray._core.runs import RunFolder


def zoray(*words: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run a command of Zoray to its end."""
    command = [sys.executable, "-m", "zoray", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, env=_environment())


def start(folder: Path, *words: str) -> subprocess.Popen[bytes]:
    """Start `zoray train` or `zoray resume` in the background. What it prints is in the folder's output.txt."""
    command = [sys.executable, "-m", "zoray", *words]
    with (folder / "output.txt").open("ab") as log:
        return subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, env=_environment())


def rows(run: Path) -> list[dict[str, Any]]:
    """The rows of a run's metrics/steps.jsonl."""
    return list(RunFolder(run).rows("steps"))


def _environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT)}
