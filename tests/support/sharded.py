"""Starts the processes of a sharded replica."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.support.commands import PYTHON
from tests.support.paths import ROOT
from tests.support.tiny_models import TinyModel
from zoray._core.memory.process_group import Rendezvous


def start(*words: object, env: Mapping[str, str] | None = None) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **(env or {})}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([*PYTHON, *map(str, words)], cwd=ROOT, env=environment, text=True, **output)  # type: ignore[call-overload,no-any-return]


def outputs(processes: list[subprocess.Popen[str]]) -> list[str]:
    """What processes print until they end."""
    try:
        return [process.communicate(timeout=240)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()


def run_checks(tiny_model: TinyModel, folder: Path, size: int, device: str) -> None:
    """Let the processes of a sharded replica check themselves."""
    for kind in ("gpt2", "llama", "mixtral"):
        tiny_model(kind, folder)
    rendezvous = Rendezvous("127.0.0.1")
    command = ("-m", "tests.support.programs.shards")
    for text in outputs([start(*command, rank, size, rendezvous.address, folder, device) for rank in range(size)]):
        assert "all checks passed" in text, text[-6000:]
