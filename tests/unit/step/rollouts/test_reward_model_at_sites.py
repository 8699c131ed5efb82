"""A site's checked copy of a reward model is the same key of the run."""

from pathlib import Path

import fsspec

from tests.support.paths import MODEL
from zoray.model.weights.confined import with_confined_models
from zoray.schema import RunConfig
from zoray.schema.fixed import changed


def test_the_copy_of_a_reward_model_in_a_bucket_keeps_its_name(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path))
    address = f"memory://{tmp_path.name}/scorer"
    for name in ("config.json", "model.safetensors"):
        fsspec.filesystem("memory").pipe(f"{address}/{name}", b"{}")
    keys = {"model": str(MODEL), "max_steps": 1, "sites": {"north": {}}, "task": {"kind": "reward", "reward": address}}
    config = RunConfig.model_validate(keys | {"method": "evolution"})
    for _ in range(2):  # the second replica finds the copy
        confined = with_confined_models(config)
        assert not changed(config, confined) and confined.reward_names == ("scorer",)
        assert Path(confined.task.reward, "config.json").is_file()
