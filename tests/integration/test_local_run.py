"""A run on a user's own machine keeps to itself: no network, no files in the home, none of the user's modules."""

from __future__ import annotations

import ipaddress
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from launch.runtime.cluster import connect
from tests.support.ray_runs import Inputs, Launch
from zoray.errors import ResourceError
from zoray.run.folder import RunFolder

NAMESPACE = ["unshare", "--map-root-user", "--net"]


@pytest.mark.slow
def test_a_local_run_contacts_nobody_and_listens_on_loopback(inputs: Inputs, launch: Launch, tmp_path: Path) -> None:
    if not shutil.which("unshare") or subprocess.run([*NAMESPACE, "true"], capture_output=True).returncode:
        pytest.skip("network namespaces are not allowed here")
    home = tmp_path / "home"
    report = tmp_path / "report.json"
    home.mkdir()
    (tmp_path / "run.yaml").write_text(yaml.safe_dump({**inputs.base, "output_dir": "runs", "run_name": "a"}))
    of_the_tests = ("RAY_", "AWS_", "XDG_", "ZORAY_FORK_SERVER")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(of_the_tests)}
    environment["RAY_worker_niceness"] = "0"  # or the replica starves beside other tests
    watcher = [sys.executable, Path(__file__).with_name("offline.py"), report, home]
    command = [*NAMESPACE, *watcher, sys.executable, "-m", "zoray", "train", "run.yaml", "replicas=1"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr

    seen = json.loads(report.read_text())
    assert seen["control"] > 0 and seen["attempts"] == 0
    addresses = {ipaddress.ip_address(host.removeprefix("::ffff:")) for host, _ in seen["listening"]}
    assert addresses and all(address.is_loopback for address in addresses), seen["listening"]
    assert list(home.iterdir()) == []
    folder = RunFolder.find("a", str(tmp_path / "runs"))
    assert folder.read_state()["state"] == "done"
    # Forks share the seed of Python's hashes, and this replica had its own.
    assert (folder.ledger / "commits.bin").read_bytes() == launch(inputs.config(replicas=1)).ledger


@pytest.mark.slow
def test_rays_timeout_at_the_start_is_a_message(monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(**options: object) -> None:
        raise Exception("The current node timed out during startup.")

    monkeypatch.setattr(os, "environ", {"RAY_TMPDIR": "/scratch"})
    monkeypatch.setattr("ray.is_initialized", lambda: False)
    monkeypatch.setattr("launch.runtime.cluster.start_local_ray", time_out)
    with pytest.raises(ResourceError, match="timed out") as raised:
        connect()
    assert raised.value.where == "/scratch/ray/session_latest/logs"
