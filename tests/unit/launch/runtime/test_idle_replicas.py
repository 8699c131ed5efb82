"""Who asks for more replicas than a step has work for gets a line of keys, and pasting it gives all of them work."""

import shlex

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.jobs import submit
from launch.jobs.job_client import JobServer
from launch.runtime.idle_replicas import idle_notes
from tests.support.paths import MODEL
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.fixed import changed

ADAMW = {"optimizer": "adamw"}
ZERO3 = {"memory": {"kind": "zero3", "shards": 2}}
PIPELINE = {"memory": {"kind": "pipeline", "shards": 2}}
WORDS = {"kind": "classification", "prompt": "{text} It is", "label_words": {0: "not", 1: "a"}, "train": "rows.jsonl"}


@pytest.fixture
def write(tmp_path):
    def make(keys):
        (tmp_path / "rows.jsonl").write_text('{"text": "a", "label": 0}\n{"text": "b", "label": 1}\n')
        task = {"kind": "causal_lm", "train": "rows.jsonl", "text_column": "text", "max_length": 16}
        path = tmp_path / "run.yaml"
        path.write_text(yaml.safe_dump({"model": str(MODEL), "task": task, "max_steps": 9, **keys}))
        return str(path)

    return make


def pasted(output):
    (line,) = [line for line in output.splitlines() if line.startswith("  ") and "=" in line]
    return shlex.split(line)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "replicas", "line"),
    [
        (ADAMW | {"gpus_per_replica": 1}, 8, "batch_size=16 per_pass_batch_size=2 delay=1"),
        (ADAMW, 5, "batch_size=16 per_pass_batch_size=3 delay=1"),
        (ADAMW | {"max_batch_size": 16}, 40, "batch_size=40 per_pass_batch_size=1 max_batch_size=null delay=1"),
        (ADAMW | {"delay": 2}, 16, "batch_size=16 per_pass_batch_size=1"),
        (ADAMW | {"batch_size": {0: 4, 3: 8}}, 12, "batch_size.3=12 per_pass_batch_size=1 delay=1"),
        (ADAMW | {"grow": "replicas", "max_batch_size": 32}, 12, "max_batch_size=48"),
        (ADAMW | ZERO3, 4, "batch_size=16 per_pass_batch_size=2 delay=1"),
        (ADAMW | PIPELINE, 8, "batch_size=16 per_pass_batch_size=1 delay=1"),
        (ADAMW | {"privacy": {"epsilon": 8}}, 12, "privacy.parts=12"),
        ({"trainable": "calibrated"} | PIPELINE, 16, "directions=64 directions_per_pass=2 delay=1"),
        ({"trainable": "head", "task": WORDS}, 16, "directions=512 directions_per_pass=32"),
        ({"find_rate": True}, 8, "directions=32 directions_per_pass=4"),
    ],
)
def test_the_keys_give_each_replica_work_and_change_nothing_else(write, keys, replicas, line):
    path = write(keys | {"learning_rate": 1e-3})
    before = load(path)
    (note,) = idle_notes(before, replicas)
    assert pasted(note) == line.split()
    after = load(path, pasted(note))
    assert not idle_notes(after, replicas)
    assert all(key in line for key, _, _ in changed(before, after))


def test_a_delay_gives_work_to_twice_the_replicas_and_a_pipeline_takes_one_pass(write):
    for keys, busy in ((ADAMW, 4), (ADAMW | {"delay": 1}, 8), (ADAMW | ZERO3, 2), (ADAMW | PIPELINE, 4)):
        config = load(write(keys))
        assert not idle_notes(config, busy) and idle_notes(config, busy + 1)


def test_the_line_of_submit_can_be_pasted(write, monkeypatch):
    sent = []
    monkeypatch.setattr(JobServer, "history", lambda _: [])
    monkeypatch.setattr(submit, "room_notes", lambda *_: [])
    monkeypatch.setattr(submit, "send_inputs", lambda server, config, *_: (config, {}, []))
    monkeypatch.setattr(submit, "_start", lambda server, command, *_: sent.append(shlex.split(command)[-1]))
    command = ["submit", write(ADAMW), "--address=127.0.0.1:1", "replicas=8"]
    again = CliRunner().invoke(app, [*command, *pasted(CliRunner().invoke(app, command).stderr)])
    assert again.exit_code == 0 and "work at a time" not in again.stderr and "about 8.0 times" in again.stderr
    assert [len(RunConfig.model_validate_json(keys).passes) for keys in sent] == [4, 8]


@pytest.mark.slow
def test_the_line_of_render_can_be_pasted(write):
    command = ["render", write(ADAMW), "--memory=1Gi", "gpus_per_replica=1", "replicas=8"]
    again = CliRunner().invoke(app, [*command, *pasted(CliRunner().invoke(app, command).stderr)])
    assert again.exit_code == 0 and "work at a time" not in again.stderr
    assert "per_pass_batch_size: 2" in again.stdout and "delay: 1" in again.stdout
