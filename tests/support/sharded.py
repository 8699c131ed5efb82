"""Starts the processes of a sharded replica."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch

from tests.support.commands import PYTHON
from tests.support.paths import ROOT
from tests.support.tiny_models import TinyModel
from zoray.shards.process_group import Rendezvous


def start(*words: object, env: Mapping[str, str] | None = None) -> subprocess.Popen[str]:
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", **(env or {})}
    if "ATEN_CPU_CAPABILITY" in (env or {}):  # a fork would have its server's kernels
        environment.pop("ZORAY_FORK_SERVER", None)
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([*PYTHON, *map(str, words)], cwd=ROOT, env=environment, text=True, **output)  # type: ignore[call-overload,no-any-return]


def outputs(processes: list[subprocess.Popen[str]]) -> list[str]:
    """What processes print until they end."""
    try:
        with ThreadPoolExecutor(len(processes)) as threads:  # one that has filled its pipe would hold up the others
            return list(threads.map(lambda process: process.communicate(timeout=600)[0], processes))
    finally:
        for process in processes:
            process.kill()
            process.wait()


def run_on_shards(
    program: str, run_files: list[Path], size: int = 2, of_second: Mapping[str, str] | None = None
) -> list[list[Any]]:
    """Run one of `programs` as each rank. Return what its processes have saved beside each run file.

    Args:
        of_second: Environment variables of rank 1.
    """
    rendezvous = Rendezvous("127.0.0.1")
    command = ("-m", f"tests.support.programs.{program}")
    ranks = [(rank, of_second if rank == 1 else None) for rank in range(size)]
    texts = outputs([start(*command, rank, rendezvous.address, *run_files, env=env) for rank, env in ranks])
    assert all("done" in text.splitlines() for text in texts), "\n\n".join(text[-5000:] for text in texts)
    return [[torch.load(saved) for saved in sorted(path.parent.glob("*.pt"))] for path in run_files]


def run_checks(tiny_model: TinyModel, folder: Path, size: int, device: str) -> None:
    """Let the processes of a sharded replica check themselves, and report each check that fails.

    A failure leaves the processes out of step, so new ones go on with the next check.
    """
    for kind in ("gpt2", "llama", "mixtral"):
        tiny_model(kind, folder)
    failures = []
    first = 0
    while texts := _failed_outputs(folder, size, device, first):
        begun = re.findall(r"^check (\d+): (.*)", texts[0], re.MULTILINE)
        number, name = begun[-1] if begun else (None, "the start")
        failures.append("\n".join([f"FAILED {name}", *(text[-3000:] for text in texts)]))
        if number is None:
            break
        first = int(number) + 1
    assert not failures, "\n\n".join(failures)


def _failed_outputs(folder: Path, size: int, device: str, first: int) -> list[str]:
    rendezvous = Rendezvous("127.0.0.1")
    command = ("-m", "tests.support.programs.shards")
    processes = [start(*command, rank, size, rendezvous.address, folder, device, first) for rank in range(size)]
    return [text for text in outputs(processes) if "all checks passed" not in text]
