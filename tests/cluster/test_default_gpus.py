"""Without `gpus_per_replica`, runs take a cluster's GPUs. Those are imitated, or only declared."""

import json

import pytest
import yaml

from tests.support import imitated_gpus
from tests.support.ray_nodes import TIMEOUT, until
from tests.support.replays import ADAMW, write

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


def stored(cluster, run):
    return yaml.safe_load((cluster.folder / "runs" / run / "config.yaml").read_text())


def test_train_submit_and_doctor_take_the_gpus_and_a_run_keeps_its_choice(cluster, tmp_path):
    cluster.env.pop("CUDA_VISIBLE_DEVICES", None)
    cluster.env |= imitated_gpus.environment()
    cluster.start_head(jobs=True, **{"num-cpus": "4", "num-gpus": "1"})
    keys = str(write(tmp_path / "run", ADAMW, longest=2)), "output_dir=runs", "replicas=1", "max_steps=2"
    keys += "lr_scheduler_type=constant", "warmup_steps=0"
    assert "gpu0" in cluster.run("train", *keys, "run_name=here")
    assert "gpu0" in cluster.run("submit", *keys, "run_name=sent", "--follow", f"--address={cluster.http}")
    assert cluster.ledger("here") == cluster.ledger("sent")
    assert stored(cluster, "here")["gpus_per_replica"] == stored(cluster, "sent")["gpus_per_replica"] == 1
    assert "gpu0" in cluster.run("train", *keys, "run_name=here", "max_steps=3", "--or-resume")
    report = cluster.run("doctor", *keys, f"--address={cluster.http}", code=7)  # Triton finds no driver
    assert "gpus_per_replica 1" in report


def test_a_run_waits_for_the_gpus_that_the_autoscaler_declares(cluster, tmp_path):
    worker = {"resources": {"CPU": 2, "GPU": 1}, "max_workers": 2}
    (tmp_path / "ray_bootstrap_config.yaml").write_text(json.dumps({"available_node_types": {"worker": worker}}))
    cluster.env |= imitated_gpus.environment() | {"HOME": str(tmp_path), "RAY_NODE_TYPE_NAME": "head"}
    cluster.env.pop("CUDA_VISIBLE_DEVICES", None)
    cluster.start_head(jobs=True, **{"num-cpus": "2"})
    keys = str(write(tmp_path / "run", ADAMW, longest=2)), "output_dir=runs", "replicas=1", "max_steps=2"
    submitted = cluster.start("submit", *keys, "run_name=sent", "--follow", f"--address={cluster.http}")
    until(lambda: "run sent" in cluster.output("submit") or submitted.poll() is not None, "the job")
    cluster.add(**{"num-gpus": "1"})
    assert submitted.wait(TIMEOUT) == 0, cluster.output("submit")
    assert stored(cluster, "sent")["gpus_per_replica"] == 1
