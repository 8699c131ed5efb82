"""How tests start commands: as forks that have done their imports, and on a Ray that is there already.

A test of a start itself uses `sys.executable`, or the fixture `fresh_workers`. So does one that sets a variable which a
library reads when it is imported.
"""

from __future__ import annotations

import os
import secrets
import shlex
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

PYTHON = [sys.executable, "-P", str(Path(__file__).with_name("forked.py"))]
ZORAY = [*PYTHON, "-m", "zoray"]

TOKEN = secrets.token_hex(32)
"""The token of every Ray that this process talks to: Ray reads it once."""


@contextmanager
def running_ray(cpus):
    """Connect this process to a new Ray during the block. Its replicas get the present environment."""
    import ray

    from launch.runtime.cluster import start_local_ray

    with patch.dict(os.environ, RAY_AUTH_TOKEN=TOKEN):
        start_local_ray(num_cpus=cpus, log_to_driver=False, logging_level="ERROR")
        try:
            yield
        finally:
            ray.shutdown()


def shell(command: str, folder: Path) -> str:
    """Run a line of the manual in this environment; returns what it prints."""
    script = f'zoray() {{ {shlex.join(ZORAY)} "$@"; }}\npython() {{ {shlex.join(PYTHON)} "$@"; }}\n{command}'
    result = subprocess.run(["bash", "-c", script], cwd=folder, capture_output=True, text=True)
    assert result.returncode == 0, f"{command}\n{result.stdout}\n{result.stderr}"
    return result.stdout


def zoray(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*ZORAY, *words], cwd=folder, capture_output=True, text=True, timeout=200)


def start(folder: Path, *words: str) -> subprocess.Popen[str]:
    """Start a command as a shell does, in a process group of its own."""
    pipe = subprocess.PIPE
    return subprocess.Popen(
        [*ZORAY, *words], cwd=folder, stdout=pipe, stderr=subprocess.STDOUT, text=True, start_new_session=True
    )


def read_until(process: subprocess.Popen[str], beginning: str) -> str:
    """What the command prints up to a line that begins so."""
    assert process.stdout is not None
    lines: list[str] = []
    while not lines or not lines[-1].startswith(beginning):
        lines.append(process.stdout.readline())
        assert lines[-1], "".join(lines)
    return "".join(lines)
