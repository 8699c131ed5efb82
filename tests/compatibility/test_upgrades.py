"""A run that today's code resumes loses no checkpoint, and gets no key that its release does not know."""

import json
import shutil
from pathlib import Path

import pytest

from launch._internal.results.export import export
from launch._internal.training.train import resume
from tests.support.paths import MODEL
from tests.support.without_ray import without_ray
from zoray._core.config.load import dump
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.schema.fixed import fixed_keys
from zoray.config import load
from zoray.errors import ZorayError

HERE = Path(__file__).parent
STORED = {path.parent.name: path.parent for path in sorted(HERE.glob("0.*/v*/config.yaml"))}
COMPACTED = [name for name, path in STORED.items() if (path / "ledger" / "floor").exists()]


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    for release in sorted(HERE.glob("0.*")):  # later runs read the data of earlier ones
        shutil.copytree(release, tmp_path / "runs", dirs_exist_ok=True)
    for config in tmp_path.glob("runs/*/config*.yaml"):
        config.write_text(config.read_text().replace('"@MODEL@"', json.dumps(str(MODEL))))
    return tmp_path / "runs"


def can_export(folder, step, target):
    try:
        export(folder.address, str(target), step, False, "runs")
    except ZorayError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPACTED)
def test_a_compacted_run_keeps_the_steps_that_its_limit_promises(runs, name, tmp_path):
    folder = RunFolder.find(name, str(runs))
    end = folder.config().max_steps + 6
    keys = ["eval_steps=2", "save_steps=2", "save_total_limit=3", "compact=true", "replicas=1", "memory={}"]
    with without_ray():
        resume(folder.address, [f"max_steps={end}", *keys])
    losses = {row["step"]: row["loss"] for row in folder.rows("evaluations") if row["step"]}
    best = min(losses, key=losses.get)
    promised = list(dict.fromkeys([best, end, end - 2, end - 4]))[:3]
    assert [step for step in range(1, end + 1) if can_export(folder, step, tmp_path / str(step))] == sorted(promised)


def unknown_keys(config, release):
    """Return the keys that are written for a run, and that a release does not have."""
    known = json.loads((HERE / release / "api.json").read_text())["config"]

    def names(keys, prefix=""):
        for name, value in keys.items():
            yield prefix + name
            if prefix + name == "sites":
                yield from (f"sites.{inner}" for site in value.values() for inner in site)
            elif isinstance(value, dict) and any(other.startswith(f"{prefix}{name}.") for other in known):
                yield from names(value, f"{prefix}{name}.")

    written = names(config.model_dump(mode="json"))
    return [name for name in written if name not in known and f"{name} (kind: {config.task.kind})" not in known]


@pytest.mark.slow
def test_a_stored_run_is_written_again_with_the_keys_of_its_release(runs, tmp_path):
    for name, path in STORED.items():
        config = RunFolder.find(name, str(runs)).config()
        assert unknown_keys(config, path.parent.name) == [], name
        (tmp_path / "again.yaml").write_text(dump(config))
        assert fixed_keys(load(tmp_path / "again.yaml", stored=True)) == fixed_keys(config), name


TASKS = [
    {"kind": "causal_lm"},
    {"kind": "classification"},
    {"kind": "classification", "prompt": "{text}", "label_words": {0: "a", 1: "b"}},
    {"kind": "multiple_choice", "prompt": "{text}", "choices": ["a", "b"], "answer": "a"},
    {"kind": "generation", "prompt": "{text}", "answer": "answer"},
    {"kind": "reward", "prompt": "{text}", "reward": "zoray.rewards:exact"},
]
SECTIONS = [
    {"trainable": {"subspace": {}}},
    {"optimizer": "adamw", "trainable": {"lora": {"r": 4}}, "quantization": {"bits": 4}},
    {"optimizer": "adamw", "batch_size": 64, "privacy": {"epsilon": 8, "key": "key"}},
]


def configure(task=TASKS[0], **keys):
    usual = {"model": "model", "max_steps": 4, "learning_rate": 0.01, "task": {"train": "rows.jsonl", **task}}
    return RunConfig.model_validate(usual | keys)


def test_a_key_that_is_not_set_is_not_written():
    """0.3.0 is the first release with `data_rules`, which every run has. A new key goes into `ONLY_IF_SET`."""
    for config in (*(configure(task, method="mezo") for task in TASKS), *(configure(**keys) for keys in SECTIONS)):
        assert unknown_keys(config, "0.3.0") == []
        assert RunConfig.model_validate(config.model_dump(mode="json")) == config


def test_a_key_that_is_set_is_written():
    task = {"kind": "classification", "eval_share": 0.1, "class_weight": "balanced"}
    config = configure(task, method="mezo", compact=True, save_total_limit=2)
    assert set(unknown_keys(config, "0.3.0")) == {"task.eval_share", "task.class_weight", "compact", "save_total_limit"}
    one_part = configure(optimizer="adamw", batch_size=512, privacy={"epsilon": 8, "key": "key", "parts": 1})
    assert RunConfig.model_validate(one_part.model_dump(mode="json")).privacy.parts == 1  # the default is 4
