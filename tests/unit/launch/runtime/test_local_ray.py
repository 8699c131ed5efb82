"""A local Ray whose start fails is ended, and started again."""

import os
import signal
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from unittest.mock import Mock

import psutil
import pytest
import ray
from ray._private import ray_constants, services

from launch.runtime import cluster
from zoray.errors import ResourceError


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.fixture
def starts(monkeypatch):
    """`starts(*outcomes)` sets how each `ray.init` ends, and returns a list that gets each one's raylet and agent."""
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(ray_constants, "ENABLE_RAY_CLUSTER", True)
    monkeypatch.setattr(cluster, "demand_token", Mock())
    monkeypatch.setattr(ray, "shutdown", Mock())
    monkeypatch.setattr(cluster, "_WATCH_INTERVAL", 0.01)
    monkeypatch.setattr(cluster, "_KILL_TIMEOUT", 0.1)
    attempts = []
    seen = []
    add_descendants = cluster._Processes._add_descendants
    monkeypatch.setattr(
        cluster._Processes, "_add_descendants", lambda self: add_descendants(self) or seen.extend(tuple(self.seen))
    )

    def arrange(*outcomes):
        def init(**_):
            outcome = outcomes[len(attempts)]
            attempts.append([])
            if outcome == "refused":
                raise OSError("path too long")
            started = services.start_ray_process(["sh", "-c", "sleep 600 & wait"], "raylet", fate_share=False)
            raylet = psutil.Process(started.process.pid)
            while not (raylet.children() and raylet.children()[0] in seen):
                time.sleep(0.01)
            attempts[-1] += [raylet, *raylet.children()]
            if outcome == "aborted":
                started.process.kill()
                started.process.wait()
            while outcome == "hung":
                with suppress(Exception):
                    time.sleep(600)
            if outcome != "up":
                raise Exception("The current node timed out during startup.")

        monkeypatch.setattr(ray, "init", init)
        return attempts

    yield arrange
    for process in filter(is_running, (process for attempt in attempts for process in attempt)):
        with suppress(psutil.NoSuchProcess):
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("outcomes", [("slow", "up"), ("aborted", "slow", "up"), ("slow", "slow", "aborted")])
def test_there_are_three_attempts_and_a_failed_one_leaves_no_process(starts, outcomes, capsys):
    attempts = starts(*outcomes)
    with nullcontext() if "up" in outcomes else pytest.raises(Exception, match="timed out"):
        cluster.start_local_ray()
    assert [list(map(is_running, attempt)) for attempt in attempts] == [[outcome == "up"] * 2 for outcome in outcomes]
    assert capsys.readouterr().err.count("timed out") == len(outcomes) - 1


def test_settings_that_ray_refuses_are_not_tried_again(starts):
    attempts = starts("refused")
    with pytest.raises(OSError, match="too long"):
        cluster.start_local_ray()
    assert len(attempts) == 1


@pytest.mark.slow
def test_a_start_that_hangs_is_an_error_and_leaves_no_process(starts, monkeypatch):
    monkeypatch.setattr(cluster, "_HANG_TIMEOUT", 2.0)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    os.environ.pop("RAY_ADDRESS", None)
    attempts = starts("hung")
    with pytest.raises(ResourceError, match="within 2 s"):
        cluster.connect()
    (processes,) = attempts
    assert not any(map(is_running, processes))


HANGS_WITH_THE_GIL = """
import itertools
from launch.runtime import watchdog

watchdog._GRACE = 0.1
with watchdog.time_limit(1.0, "error: no reply"):
    any(itertools.repeat(False))
"""


@pytest.mark.slow
def test_a_hang_that_python_cannot_interrupt_ends_with_the_message():
    done = subprocess.run([sys.executable, "-c", HANGS_WITH_THE_GIL], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (-signal.SIGKILL, "error: no reply\n")


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere Ray ignores TMPDIR")
@pytest.mark.parametrize(("folder", "moved"), [("/scratch/7", None), ("/scratch/" + "é" * 20, "/tmp")])
def test_a_tmpdir_that_is_too_long_for_sockets_is_not_used(starts, monkeypatch, folder, moved):
    os.environ.pop("RAY_TMPDIR", None)
    os.environ["TMPDIR"] = folder
    monkeypatch.setattr(ray, "init", Mock())
    cluster.start_local_ray()
    assert (os.environ.get("RAY_TMPDIR"), os.environ["TMPDIR"]) == (moved, folder)
