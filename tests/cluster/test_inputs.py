"""A run's files change, or a machine lacks them; and a pass meets a real limit of memory."""

from __future__ import annotations

import json
import os
import resource
import shutil
import signal

import psutil
import pytest
import yaml

from tests.support.paths import ROOT
from tests.support.ray_nodes import TIMEOUT, Cluster, until
from zoray.data.examples import sample_ids

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.release
def test_changed_files_are_named_and_not_compared(cluster: Cluster) -> None:
    cluster.start_head(**{"num-cpus": "1"})
    train = cluster.folder / "train.jsonl"
    held_out = shutil.copy(train, cluster.folder / "held-out.jsonl")
    rows = train.read_text()
    others = json.dumps({"text": "the a " * 40}) + "\n" + rows
    cluster.hold()
    keys = ("run_name=a", "task.eval=held-out.jsonl", "max_eval_samples=2", "lr_scheduler_type=constant")
    keys += ("task.score_trained_rows=true",)
    run = cluster.start("train", "run.yaml", *keys)
    cluster.reach("a", 1, run)

    held_out.write_text(others)
    os.kill(cluster.active("a")[0].pids[0], signal.SIGKILL)
    until(lambda: "held-out.jsonl" in cluster.status("a").progress.refusal, "a refusal")
    status = cluster.run("status", "a")
    assert "held-out.jsonl" in status and "waiting for a machine" not in status
    run.terminate()
    assert run.wait(TIMEOUT) == 130

    cluster.release()
    train.write_text(others)
    assert "train.jsonl" in cluster.run("resume", "a", code=5)
    train.write_text(rows)
    result = cluster.run("resume", "a", f"max_steps={cluster.steps('a') + 2}")
    assert "warning: the held-out" in result and "--step 0" in result and " before:" not in result
    assert "machine time" in result


@pytest.mark.release
def test_a_file_that_only_the_head_has_is_not_called_a_wrong_path(cluster: Cluster) -> None:
    cluster.start_head(**{"num-cpus": "0"})
    shared = cluster.folder
    cluster.folder = shared / "worker"
    cluster.folder.mkdir()
    cluster.add()
    cluster.folder = shared
    # The link leads to the working directory of whoever follows it.
    (shared / "link.jsonl").symlink_to("/proc/self/cwd/train.jsonl")
    error = cluster.run("train", "run.yaml", "task.train=link.jsonl", code=3).partition("error: ")[2]
    assert all(fact in error for fact in ("link.jsonl", "head", os.uname().nodename, "shared volume"))


@pytest.mark.release
def test_a_pass_beyond_the_limit_of_its_process_is_split(cluster: Cluster) -> None:
    long_row = sample_ids(0, 3200, 30, 64)[0]
    rows = (
        {"question": f"{row}?", "text": "return the value " * 80 if row == long_row else "yes"} for row in range(3200)
    )
    (cluster.folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"kind": "causal_lm", "train": "train.jsonl", "prompt": "{question}", "max_length": 256}
    keys = {"optimizer": "muon", "batch_size": 64, "per_pass_batch_size": 64, "replicas": 1, "seed": 0}
    (cluster.folder / "run.yaml").write_text(yaml.safe_dump({"model": str(ROOT / "tests/model"), "task": task, **keys}))
    # The last snapshot's thread then gets the stack of the first one's, and so starts even without free memory.
    run = cluster.start("train", "run.yaml", "run_name=a", "max_steps=32", "save_steps=21")
    cluster.reach("a", 2, run)
    replica = psutil.Process(cluster.active("a")[0].pids[0])
    limit = replica.memory_info().data + (60 << 20)
    replica.rlimit(resource.RLIMIT_DATA, (limit, limit))
    assert run.wait(TIMEOUT) == 0, cluster.output("train")
    assert "is split" in cluster.output("train") and "is lost" not in cluster.output("train")
