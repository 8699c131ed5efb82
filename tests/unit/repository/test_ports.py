"""Tests that run side by side never give one port to two servers."""

import os
import subprocess
import sys

from tests.support.paths import ROOT

PROGRAM = "from tests.support.ports import free_ports; print(*free_ports(500), *free_ports(500))"


def test_no_port_is_given_twice_before_its_server_binds_it():
    ports = []
    for worker in ("gw0", "gw1"):
        environment = os.environ | {"PYTEST_XDIST_WORKER": worker, "PYTEST_XDIST_WORKER_COUNT": "2"}
        ports += subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT, env=environment).split()
    assert len(set(ports)) == 2000
