"""Finds and starts the servers, and runs a test where they can reach nothing else."""

import os
import shutil
import subprocess
import sys
import time
from functools import wraps
from pathlib import Path

import pytest
import requests
from filelock import FileLock

from benchmarks.support.namespaces import is_on_loopback, on_loopback
from tests.support.paths import ROOT

MARKS = [pytest.mark.release, pytest.mark.timeout(1800)]


def apart(test):
    """Let a test run in a pytest of its own, `on_loopback`. Its fixtures first run outside, where they can download."""

    @wraps(test)
    def run(*arguments, **fixtures):
        if is_on_loopback():
            test(*arguments, **fixtures)
            return
        if not shutil.which("unshare") or subprocess.call(on_loopback("true")):
            pytest.skip("a network namespace needs root, util-linux and iproute2")
        node = os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]
        command = on_loopback(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "release", node)
        own = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "ZORAY_FORK"))}
        assert subprocess.call(command, cwd=ROOT, env=own | {"HF_HUB_OFFLINE": "1"}) == 0

    return run


def of_debian(programs, packages):
    """Skip the test unless some programs are installed."""
    if not all(map(shutil.which, programs)):
        pytest.skip(f"it needs `apt-get install {packages}`")


def of_conda_forge(name, *packages):
    """Return the folder with some packages' programs, which are installed into a cache at the first call."""
    prefix = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "zoray-tests" / name
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{prefix}.lock"):
        if not (prefix / "bin").exists():
            if shutil.which("micromamba") is None:
                pytest.skip(f"there is no micromamba to install {name} with")
            command = ["micromamba", "create", "-qy", "-p", prefix, "--override-channels", "-c", "conda-forge"]
            subprocess.run([*command, *packages], check=True)
    return prefix / "bin"


def serve(command, url, folder, **options):
    """Start a shell command, and wait until a URL answers. The server ends with the test's namespaces."""
    assert is_on_loopback()
    server = subprocess.Popen(f"exec {command}", shell=True, cwd=folder)
    while server.poll() is None:
        try:
            if requests.get(url, timeout=30, **options).status_code < 500:
                return server
        except requests.ConnectionError:
            pass
        time.sleep(0.2)
    raise AssertionError(f"{command} has ended")
