"""The kernels that a pass launches on the imitated GPU, and how often its host waits. Neither may grow unnoticed."""

import json
import subprocess

import pytest

from tests.support.commands import PYTHON
from tests.support.paths import ROOT

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def counts(tmp_path_factory):
    command = [*PYTHON, "-m", "benchmarks.support.host_works", str(tmp_path_factory.mktemp("host"))]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize(
    ("work", "peer", "more_kernels", "more_waits"),
    [
        ("calibrated", "forward", 280, -2),
        ("all weights", "forward", 1194, 0),  # padded to a bucket, its rows have a mask, as the peer's do
        ("adamw", "peft", -1719, -1),
        ("sampler", "generate", -631, -1),
    ],
)
def test_a_pass_launches_and_waits_no_more_than_it_did(work, peer, more_kernels, more_waits, counts):
    """The numbers are beyond the peer's, for 32 layers, so that they hold with other versions of transformers."""
    assert counts[peer]["kernels"] / 2 < counts[work]["kernels"] <= counts[peer]["kernels"] + more_kernels
    assert counts[work]["waits"] <= min(6, counts[peer]["waits"] + more_waits)
    assert bool(counts[work]["waits"]) == (work != "sampler")  # it waits only behind a stretch of tokens


@pytest.mark.parametrize("work", ["calibrated", "all weights", "adamw"])
def test_a_replayed_pass_takes_few_launches(work, counts):
    assert 0 < counts[work]["replayed"] <= 30
