"""A run whose model, data and snapshots are on an object store."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.ray_runs import Inputs, Launch
from tests.support.s3 import S3
from zoray.run.retention import snapshot_steps


@pytest.mark.release
def test_the_ledger_is_that_of_a_local_run(s3: S3, inputs: Inputs, launch: Launch) -> None:
    task = dict(inputs.base["task"])
    for part in ("train", "eval"):
        task[part] = s3.write(Path(task[part]).read_bytes(), f"{part}.jsonl")
    model = s3.put(Path(inputs.base["model"]), "model")
    stored = inputs.config(model=model, task=task, max_steps=4, save_steps=2, snapshot_dir=s3.uri("snapshots"))
    remote = launch(stored)
    local = launch(inputs.config(max_steps=4))
    assert remote.ledger == local.ledger
    assert snapshot_steps(remote.folder.snapshots_of(stored)) == [2, 4]
    assert not any(remote.folder.snapshots.iterdir())
