"""A reward model beside the run file goes to a cluster as the other files do."""

from pathlib import Path

from launch.inputs import local_files, with_cluster_paths
from zoray.schema import RunConfig


def test_a_reward_model_beside_the_run_file_is_uploaded(tmp_path):
    (tmp_path / "scorer").mkdir()
    task = {"kind": "reward", "train": "owner/data", "reward": str(tmp_path / "scorer")}
    config = RunConfig.model_validate({"model": "owner/model", "max_steps": 1, "task": task})
    file = str(tmp_path / "run.yaml")
    assert {Path(there): here for there, here in local_files(config, file).items()} == {
        Path("scorer"): tmp_path / "scorer"
    }
    assert with_cluster_paths(config, file).task.functions == ()
