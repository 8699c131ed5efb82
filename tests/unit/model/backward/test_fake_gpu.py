"""A step with `estimator: backprop` on fake CUDA tensors: nothing is on the wrong device, and the host rarely waits."""

import json
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

_COUNT = """
import json
from tests.support.fake_gpu_step import MODELS, run_backprop, synchronizations
MODELS["Llama-8B"] |= {"vocab_size": 1000}
steps = [run_backprop("Llama-8B", layers) for layers in (1, 2)]
print(json.dumps([[synchronizations(step["passes"] + step["update"]), len(step["update"])] for step in steps]))
"""


@pytest.mark.release
def test_a_layer_more_adds_no_synchronization_and_no_launch_of_the_update():
    """In a process of its own, because the fake GPU changes torch for good."""
    pytest.importorskip("triton", reason="Triton is not installed: it comes with torch for GPUs")
    done = subprocess.run([sys.executable, "-c", _COUNT], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    one, two = json.loads(done.stdout)
    assert one == two and min(one) > 0
