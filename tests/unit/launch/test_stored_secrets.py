"""No stored file has the value of a secret from the environment. All secrets here are made up."""

import json
import pickle
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pandas as pd
import pyarrow as pa
import pytest

from actors.storage.run_log import file_logger
from launch.inputs import with_inputs_in_bucket
from launch.jobs.package import upload_files
from launch.program.arguments import as_arguments
from launch.program.rows import write_rows
from launch.stored.summary import write_start_error
from tests.support.paths import MODEL
from zoray.errors import ConfigError, RunError
from zoray.run_file.load import RunFile
from zoray.user_code.functions import import_name
from zoray.user_code.secret_references import with_references

KEY = "made-up-key-0123456789"
ROWS = [{"prompt": f"Return the {word}"} for word in ("list", "name", "size")]


@pytest.fixture(autouse=True)
def _with_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADER_API_KEY", KEY)


def config_of(reward="zoray.rewards:exact", **task):
    keys = {"model": MODEL, "optimizer": "adamw", "max_steps": 2, "task": {"prompts": ROWS, "reward": reward, **task}}
    return RunFile(None, as_arguments(keys, {}, None, Path("inputs").absolute()).overrides).complete()


def files_with_key(folder):
    return [path for path in Path(folder).rglob("*") if path.is_file() and KEY.encode() in path.read_bytes()]


def refusal(call, *arguments, **keywords):
    with pytest.raises(ConfigError, match="GRADER_API_KEY") as caught:
        call(*arguments, **keywords)
    assert KEY not in str(caught.value)
    return caught.value


def test_a_pickle_takes_the_secret_from_the_process_that_loads_it(monkeypatch):
    headers = {"Authorization": f"Bearer {KEY}", KEY: [KEY.encode(), KEY]}
    script = {"__name__": "__main__", "headers": headers}
    exec("from os import environ\ndef score(): return headers, environ['GRADER_API_KEY']", script)
    task = config_of(script["score"]).task
    assert files_with_key("inputs") == []
    monkeypatch.delenv("GRADER_API_KEY")
    assert "libraries" not in str(refusal(import_name, task.reward, "task.reward", task.functions_dir))
    monkeypatch.setenv("GRADER_API_KEY", "new")
    loaded = import_name(task.reward, "task.reward", task.functions_dir)()
    assert loaded == ({"Authorization": "Bearer new", "new": [b"new", "new"]}, "new")


def test_a_variable_of_a_module_is_stored_as_a_reference_too(own_module):
    source = """
import os
API_KEY = os.environ["GRADER_API_KEY"]
class Client:
    header = "Bearer " + API_KEY
def score(): return Client.header, API_KEY
"""
    task = config_of(own_module("keyed_grader", source).score).task
    assert files_with_key("inputs") == []
    assert import_name(task.reward, "task.reward", task.functions_dir)() == (f"Bearer {KEY}", KEY)


@pytest.mark.slow
def test_references_leave_a_large_pickle_as_it_was(monkeypatch):
    monkeypatch.setenv("LONGER_TOKEN", f"{KEY}-é\\1")
    shared = [f"{KEY}-é\\1 and {KEY}", b"\xff" + KEY.encode()]
    value = [shared, [str(number) for number in range(30_000)], shared, "x" * 100_000 + KEY]
    content = with_references(pickle.dumps(value, 5))
    loaded = pickle.loads(content)
    assert KEY.encode() not in content and loaded == value and loaded[0] is loaded[2]


def test_a_secret_that_cannot_be_a_reference_is_refused():
    assert refusal(config_of, partial(len, bytearray(KEY.encode()))).where.endswith(".pickle")


def test_a_module_that_spells_out_the_secret_is_neither_stored_nor_uploaded(own_module):
    module = own_module("spelled_grader", f"def score(answers): return {KEY!r}")
    assert refusal(config_of, module.score).where == "spelled_grader.py"
    file = Path(module.__file__)
    refusal(upload_files, None, {file.name: file}, file.name, set())
    Path("rows.jsonl").write_text(json.dumps(ROWS[0]))
    keys = [f"model={MODEL}", "max_steps=1", "optimizer=adamw", "task={kind: reward, train: rows.jsonl}"]
    config = RunFile(None, [*keys, "task.reward=spelled_grader:score", f"task.functions_dir={file.parent}"])
    with patch("launch.inputs._Input.upload") as upload, patch("launch.inputs.Objects"):
        refusal(with_inputs_in_bucket, config.complete(), "s3://bucket/runs")
    assert upload.call_count == 1, "only the rows, which come first"


@pytest.mark.parametrize(
    "rows",
    [
        [{"prompt": "a", "key": KEY}],
        [{"prompt": "a", "key": 1}, {"prompt": "a", "key": [KEY]}],
        [{"prompt": [{"role": "system", "content": f"Use {KEY}."}]}],
        pd.DataFrame({"prompt": pd.Categorical([KEY])}),
        pa.table({"headers": pa.array([[("key", KEY)]], pa.map_(pa.string(), pa.string()))}),
        pa.table({"prompt": pa.array([KEY], pa.string_view())}),
    ],
    ids=["column", "json", "nested", "categories", "map", "view"],
)
def test_rows_with_the_secret_are_refused(rows, tmp_path):
    assert "task.train" in refusal(write_rows, rows, tmp_path, "task.train").where


def test_a_key_with_the_secret_is_refused_by_name(copied):
    assert refusal(config_of, engine_args=[f"--api-key={KEY}"]).where == "task.engine_args"
    for task in ({"train": "rows.jsonl", "prompt": KEY}, {"train": "${GRADER_API_KEY}/rows.jsonl"}):
        Path("run.yaml").write_text(json.dumps({"model": str(MODEL), "task": task}))
        assert refusal(RunFile, "run.yaml").where.startswith("task.")
    assert refusal(copied.config, [f"snapshot_dir={KEY}"]).where == "snapshot_dir"


def test_a_run_that_has_stored_the_secret_still_opens(copied):
    copied.write_config(copied.config().model_copy(update={"snapshot_dir": f"/{KEY}"}))
    assert copied.config().snapshot_dir == f"/{KEY}"


def test_words_numbers_and_places_are_no_secrets(monkeypatch):
    variables = {"SORT_KEY": "prompt", "MAX_TOKENS": "100000", "KEY_MODEL": str(MODEL), "TOKENIZER": "owner/model-1"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert config_of(prompt="{prompt} 100000 owner/model-1").model == str(MODEL)


def test_the_log_the_metrics_and_the_state_are_masked(copied):
    logger = file_logger(copied)
    logger.warning("the grader refuses %s", KEY, exc_info=RunError(KEY))
    logger.handlers[0].close()
    copied.append("steps", {"step": 99, "sample": f"The tool says {KEY}.", "loss": 1.5})
    copied.write_state({"state": "failed", "text": KEY})
    write_start_error(copied, RunError(KEY), KEY)
    assert files_with_key(copied.output_dir) == []
    assert list(copied.rows("steps"))[-1] == {"step": 99, "sample": "The tool says ***.", "loss": 1.5}
    assert "the grader refuses ***" in copied.log.read_text()
