"""A laptop that has only the dashboard's address. It, the head and the workers each see no folder of the others.

Each node has a mount namespace, with its own folder in place of Ray's.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from launch.jobs.job_client import JobServer
from tests.support.commands import TOKEN
from tests.support.paths import ROOT
from tests.support.ray_nodes import TIMEOUT, Cluster, free_port

MACHINES = ("laptop", "head", "one", "two")
SECRET = "hf_of_the_laptop"


class Apart(Cluster):
    """A cluster whose commands run on the laptop. Its next node starts on `machine`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, ROOT / "tests/model")
        self.root = folder
        for name in MACHINES:
            (folder / name / "ray").mkdir(parents=True)
        self.laptop = folder / "laptop"
        self.runs = folder / "head/runs"
        self.machine = "head"
        self.env["PYTHONPATH"] = str(ROOT)
        self.env.pop("ZORAY_FORK_SERVER", None)  # its forks would see all folders

    def _start_ray(self, command: list[str]) -> tuple[subprocess.Popen[bytes], str]:
        own = self.root / self.machine
        steps = [
            *(["mount", "-t", "tmpfs", "-r", "none", self.root / name] for name in MACHINES if name != self.machine),
            ["mount", "--bind", own / "ray", self.env["RAY_TMPDIR"]],
            ["cd", own],
            ["exec", "env", "-u", "PWD", f"ZORAY_CACHE={own}/cache", *command],
        ]
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        return super()._start_ray(["unshare", "--map-root-user", "--mount", "sh", "-c", script])

    def add_worker(self, machine: str, cpus: str = "2") -> subprocess.Popen[bytes]:
        self.machine = machine
        address = {"node-ip-address": f"127.0.0.{MACHINES.index(machine)}", "dashboard-agent-listen-port": free_port()}
        return self.add(**{"num-cpus": cpus, **address})

    def shell(self, command: str, code: int = 0) -> str:
        """Run a command on the laptop, and return all that it prints."""
        env = {**self.env, "ZORAY_ADDRESS": self.http, "HF_TOKEN": SECRET}
        del env["RAY_ADDRESS"]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        ended = subprocess.run(command, shell=True, cwd=self.laptop, env=env, timeout=2 * TIMEOUT, **output)
        print(f"$ {command}\n{ended.stdout}")
        assert ended.returncode == code
        return ended.stdout

    def pass_step(self, run: str, step: int) -> int:
        """Wait until the run's job trains beyond a step, and return where it is."""
        jobs = JobServer(self.http)
        table = self.runs / run / "metrics/steps.jsonl"
        job = jobs.run(run)["submission_id"]
        for _ in jobs.follow(job):
            if table.exists() and (steps := len(table.read_text().splitlines())) > step:
                return steps
        pytest.fail("\n".join(jobs.output(job)))


@contextmanager
def machines_apart(folder: Path) -> Iterator[Apart]:
    """Yield a cluster without nodes."""
    if subprocess.run("unshare --map-root-user --mount true", shell=True, capture_output=True).returncode:
        pytest.skip("this machine allows no mount namespaces")
    cluster = Apart(folder)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAY_AUTH_TOKEN", TOKEN)
            yield cluster
    finally:
        cluster.close()
