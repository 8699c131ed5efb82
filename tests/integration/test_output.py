"""What `zoray train` prints when a replica is killed."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest
import yaml

from launch.control import Run
from tests.support.commands import ZORAY
from tests.support.ray_runs import Inputs


@pytest.mark.release
def test_a_killed_replica_is_reported_once_and_by_the_name_of_its_machine(inputs: Inputs, tmp_path: Path) -> None:
    config = {**inputs.base, "max_steps": 100_000, "replicas": 1, "output_dir": "runs", "run_name": "a"}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(config))
    command = [*ZORAY, "train", "run.yaml"]
    lines = []
    killed = False
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as train:
        try:
            for line in train.stdout:
                lines.append(line)
                if not killed and line.startswith("step ") and "/100000" in line:
                    killed = True
                    (replica,) = Run("a", str(tmp_path / "runs")).status().replicas
                    os.kill(replica.pids[0], signal.SIGKILL)
                if "r1 joins" in line:
                    break
        finally:
            train.terminate()
            lines += train.stdout.readlines()
    output = "".join(lines)
    assert train.returncode == 130 and "raylet" not in output, output
    (report,) = [line for line in lines if "died" in line]
    assert "r0" in report and socket.gethostname() in report
    assert (tmp_path / "runs" / "a" / "log.txt").read_text().count("died") == 1
