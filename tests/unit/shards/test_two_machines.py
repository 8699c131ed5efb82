"""Shards on two machines find the network interface between them."""

import os
import shutil
import subprocess

import pytest

from tests.support.sharded import outputs, start


@pytest.mark.slow
@pytest.mark.parametrize("network", ["10.77.0.", "fd77::"])
def test_shards_connect_although_their_host_names_resolve_to_loopback(network):
    trial = ["unshare", "--net", "--uts", "true"]
    if not shutil.which("unshare") or subprocess.run(trial, capture_output=True).returncode:
        pytest.skip("network namespaces are not allowed here")
    if not shutil.which("ip"):  # who may make namespaces is root
        apt = ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=200"]
        for words in (["update"], ["install", "--yes", "--no-install-recommends", "iproute2"]):
            subprocess.run([*apt, *words], check=True, env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"})
    (output,) = outputs([start("-m", "tests.support.programs.two_machines", network)])
    assert "=link0 =link1" in output, output
