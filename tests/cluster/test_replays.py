"""`zoray train` and `zoray doctor` on imitated GPUs, whose passes are replays of CUDA graphs."""

import re

import pytest

from tests.support import imitated_gpus
from tests.support.replays import ADAMW, SPSA, write

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


@pytest.fixture
def with_gpus(cluster):
    cluster.env.pop("CUDA_VISIBLE_DEVICES", None)
    cluster.env |= imitated_gpus.environment()
    cluster.start_head(**{"num-cpus": "4", "num-gpus": "2"})
    return cluster


@pytest.mark.parametrize("keys", [ADAMW, SPSA], ids=["adamw", "calibrated"])
def test_resident_replicas_write_the_ledger_of_one_that_streams_its_weights(keys, with_gpus, tmp_path):
    train = "train", str(write(tmp_path / "run", keys, longest=4)), "gpus_per_replica=1", "output_dir=runs"
    output = with_gpus.run(*train, "run_name=replayed", "replicas=2", "check_share=0.5")
    assert "CUDA graphs, which" not in output and "disput" not in output
    with_gpus.run(*train, "run_name=streamed", "replicas=1", "memory={kind: streamed}")
    assert with_gpus.ledger("replayed") == with_gpus.ledger("streamed")
    with_gpus.run("verify", "replayed")


def test_the_doctor_reports_the_kernels_and_the_graphs(with_gpus, tmp_path):
    path = write(tmp_path / "run", ADAMW, longest=4)
    report = with_gpus.run("doctor", str(path), "gpus_per_replica=1", code=7)  # Triton finds no driver
    assert re.search(r"^passed +fused kernels .*attention", report, re.M), report
    assert re.search(r"^passed +CUDA graphs .*eager bits", report, re.M), report
