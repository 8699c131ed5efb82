"""Variables are expanded in the paths that a user writes for a new run, and nowhere else."""

import json
import shutil
from functools import reduce
from pathlib import Path

import pytest

from launch.program.arguments import as_arguments
from tests.support.paths import MODEL
from zoray.config import load
from zoray.errors import ConfigError
from zoray.run_file.load import RunFile, dump

KEYS = {"model": str(MODEL), "task": {"kind": "causal_lm", "train": "rows.jsonl"}, "method": "mezo", "max_steps": 2}
KEYS |= {"learning_rate": 0.1}


@pytest.fixture(autouse=True)
def volume(tmp_path, monkeypatch):
    (tmp_path / "volume").mkdir()
    for folder in (tmp_path, tmp_path / "volume"):
        (folder / "rows.jsonl").write_text('{"text": "a cat"}\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCRATCH", str(tmp_path / "volume"))
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.delenv("UNSET", raising=False)
    return tmp_path / "volume"


def written(keys):
    Path("run.yaml").write_text(json.dumps(KEYS | keys))
    return "run.yaml"


@pytest.mark.parametrize("key", ["output_dir", "snapshot_dir", "task.functions_dir", "memory.nvme_path"])
def test_a_folder_is_expanded_in_the_file_and_in_an_override(key, volume):
    memory = {"memory": {"kind": "streamed"}, "trainable": "lora"} if "nvme" in key else {}
    in_file = RunFile(written(memory | {key: "${SCRATCH}/a1"})).complete()
    assert reduce(getattr, key.split("."), in_file) == f"{volume}/a1"
    assert load(written(memory), [f"{key}=$SCRATCH/a1"]) == in_file


def test_inputs_and_buckets_are_expanded_and_texts_are_not(volume, monkeypatch):
    monkeypatch.setenv("MODEL", str(MODEL))
    monkeypatch.setenv("BUCKET", "mine")
    (volume / "chat.jinja").write_text("$SCRATCH{{ messages }}")
    task = {"kind": "causal_lm", "train": ["$SCRATCH/rows.jsonl"], "prompt": "$SCRATCH ${text}", "chat": True}
    for template in ("${SCRATCH}/chat.jinja", "$SCRATCH{{ messages }}"):
        keys = {"model": "$MODEL", "task": task | {"chat_template": template}, "output_dir": "s3://$BUCKET/runs"}
        config = load(written(keys))
        assert (config.model, config.output_dir) == (str(MODEL), "s3://mine/runs")
        assert config.task.train == [f"{volume}/rows.jsonl"]
        assert (config.task.prompt, config.task.chat_template) == (task["prompt"], "$SCRATCH{{ messages }}")


@pytest.mark.parametrize("variable", ["$UNSET", "${UNSET}", "$EMPTY", "${SCRATCH:-/a}", "$(pwd)", "${SCRATCH"])
@pytest.mark.parametrize("key", ["output_dir", "model", "sites.north.train"])
def test_a_variable_without_a_value_is_refused(key, variable):
    with pytest.raises(ConfigError, match="variable") as caught:
        RunFile(written({key: f"{variable}/runs"}))
    assert key in caught.value.what and variable in caught.value.what and "run.yaml" in caught.value.where


def test_a_value_is_not_expanded_again_here_or_on_a_head(monkeypatch):
    monkeypatch.setenv("OUTER", "$SCRATCH")
    config = load(written({"task.functions_dir": "$OUTER/code"}))
    assert config.task.functions_dir == "$SCRATCH/code"
    assert RunFile(written(config.model_dump(mode="json"))).complete() == config


def test_a_path_that_exists_keeps_its_meaning(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("TRIAL", "third")
    Path("${SCRATCH}/runs/$UNSET").mkdir(parents=True)
    shutil.copy("rows.jsonl", "in$UNSET.jsonl")
    keys = {"output_dir": "${SCRATCH}/runs", "snapshot_dir": "$UNSET/$TRIAL/5$", "task.eval": "in$UNSET.jsonl"}
    config = load(written(keys))
    assert (config.output_dir, config.snapshot_dir) == ("${SCRATCH}/runs", "$UNSET/third/5$")
    assert config.task.eval == str(tmp_path / "in$UNSET.jsonl")
    assert "${SCRATCH}" in caplog.text


def test_the_configuration_of_a_run_is_never_expanded(volume):
    config = load(written({}))
    task = config.task.model_copy(update={"functions_dir": "$SCRATCH/$UNSET"})
    config = config.model_copy(update={"output_dir": "${SCRATCH}/runs", "task": task})
    Path("config.yaml").write_text(dump(config))
    assert load("config.yaml", stored=True) == config
    with pytest.raises(ConfigError, match="snapshot_dir"):
        load("config.yaml", ["snapshot_dir=$SCRATCH"], stored=True)
    with pytest.raises(ConfigError, match="output_dir"):
        RunFile("config.yaml")
    repeated = RunFile("config.yaml", ["output_dir=$SCRATCH"]).complete()
    assert (repeated.output_dir, repeated.task) == (str(volume), task)


def test_a_program_takes_the_modules_of_an_expanded_folder(volume, tmp_path):
    (volume / "on_volume.py").write_text("def score(answers): ...")
    base = {"task": {"functions_dir": "$SCRATCH", "judge": "on_volume:score"}}
    as_arguments({"task": {"reward": lambda answers: [0.0]}}, base, tmp_path, tmp_path / "inputs")
    assert list((tmp_path / "inputs").rglob("on_volume.py"))
