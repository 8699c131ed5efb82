"""A Ray whose first start fails, and a job that is scaled, interrupted and continued."""

import signal
import subprocess
import sys

import pytest

from launch.control import Run
from tests.support.commands import read_until, start

pytestmark = pytest.mark.release

SLOW_FIRST_START = """
import time, psutil, ray
from ray._private import services
from launch.runtime.cluster import start_local_ray

get_node = services.get_node
first = []
frozen = []

def agents():
    (raylet,) = (child for child in psutil.Process().children() if child.name() == "raylet")
    while len(found := [child for child in raylet.children() if "agent" in str(child.cmdline()[:3]).lower()]) < 2:
        assert raylet.status() != psutil.STATUS_ZOMBIE
        time.sleep(0.05)
    return found

def slow_get_node(*arguments):
    if not first:
        agents()
        first.extend(psutil.Process().children(recursive=True))
        raise Exception("The current node timed out during startup.")
    if not frozen:  # the second attempt does not depend on their speed
        frozen.extend(agents())
        for agent in frozen:
            agent.suspend()
    return get_node(*arguments)

services.get_node = slow_get_node
try:
    start_local_ray(num_cpus=1)
finally:
    for agent in filter(psutil.Process.is_running, frozen):
        agent.resume()
assert ray.get(ray.remote(lambda: 7).remote()) == 7
assert len(first) >= 3 and not [p for p in first if p.is_running() and p.status() != psutil.STATUS_ZOMBIE]
"""


def test_a_real_ray_works_after_a_start_that_timed_out():
    done = subprocess.run([sys.executable, "-c", SLOW_FIRST_START], capture_output=True, text=True, timeout=250)
    assert done.returncode == 0 and done.stderr.count("note: attempt") == 1, done.stderr


def test_the_next_head_of_a_job_keeps_what_zoray_scale_has_set(workplace, shared_ray, monkeypatch):
    monkeypatch.setenv("ZORAY_JOB", "rayjob/a")
    sizes = []
    for _ in range(2):
        with start(workplace, "train", "--or-resume", "run.yaml", "replicas=2", "max_steps=100000") as process:
            try:
                text = read_until(process, "step ")
                sizes.append(Run(str(workplace / "runs" / "a")).scale(1).target)
            finally:
                process.send_signal(signal.SIGTERM)
            text += process.communicate(timeout=120)[0]
        assert process.returncode == 130 and "next head of rayjob/a" in text and "zoray resume" not in text, text
    assert sizes == [2, 1] and "replicas=1 in place of 2" in text
