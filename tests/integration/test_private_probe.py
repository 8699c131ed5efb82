"""A private linear probe on a real Ray: a new replica reads the rows again, and writes the same ledger."""

import shutil

import pytest

from launch.results.verify import verify
from tests.support.private_classes import write_rows
from tests.support.ray_runs import after, assert_same_result, kill
from tests.support.tiny_models import make_model
from zoray.privacy.key import make_key
from zoray.schema import RunConfig

pytestmark = pytest.mark.release


def test_a_replica_that_replaces_a_dead_one_computes_the_same_sums(launch, tmp_path):
    key = tmp_path / "key"
    task = {"kind": "classification", "labels": ["bad", "good"], "max_length": 24}
    task["train"] = write_rows(tmp_path / "rows.jsonl", 200)
    config = RunConfig.model_validate(
        {
            "model": str(make_model("roberta", tmp_path, head="masked_lm")),
            "task": task,
            "optimizer": "adamw",
            "batch_size": 32,
            "max_steps": 6,
            "privacy": {"epsilon": 1, "key": make_key(str(key))},
        }
    )
    assert config.trainable == "head"
    disturbed = launch(config, at=after({3: lambda run: kill(run, "r0")}))
    shutil.rmtree(key / "sums")  # so that they are computed again
    assert_same_result(launch(config), disturbed)
    verify(str(disturbed.folder.path), "runs")
