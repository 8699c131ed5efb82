"""A stored run's model goes straight onto a GPU that it fits. The GPU is the imitated one."""

import subprocess

import pytest

from launch.cli import app
from tests.support.commands import PYTHON
from tests.support.paths import ROOT
from tests.support.replays import ADAMW, write
from tests.support.without_ray import without_ray

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from tests.support import imitated_cuda
imitated_cuda.install()
from launch.results import stored
from zoray.shards import arrival

on_arrival = arrival.on_arrival
arrival.on_arrival = lambda move: print("straight") or on_arrival(move)
for spare in (0, 1 << 40):
    stored._SPARE_ON_GPU = spare
    replica = stored.restore(*stored.open_run(sys.argv[1], "runs", overrides=["gpus_per_replica=1"]))
    print(*{tensor.device.type for tensor in replica.model.parameters()}, replica.digest())
"""


@pytest.mark.release
@pytest.mark.parametrize("memory", ["resident", "streamed"])
def test_only_a_model_that_does_not_fit_stays_on_the_cpu_and_says_so(memory, tmp_path):
    keys = ADAMW | {"max_steps": 1, "memory": {"kind": memory}, "run_name": "r", "output_dir": str(tmp_path)}
    with without_ray():
        app(["train", str(write(tmp_path / "files", keys))], standalone_mode=False)
    done = subprocess.run([*PYTHON, "-c", PROGRAM, tmp_path / "r"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    digest = done.stdout.split()[-1]
    assert done.stdout.split() == ["straight", "cuda", digest, "cpu", digest]
    assert done.stderr.count("runs on the CPU") == 1
