"""In a run that hides its data, nothing that a replica returns or raises quotes them."""

from __future__ import annotations

import json
import logging
import pickle
import sys
import traceback

import pytest
import yaml

from actors.protocol.messages import Failed, Item
from actors.protocol.wire import decode_reply, encode_request
from actors.replica.actor import ReplicaActor
from actors.replica.redaction import redaction_for
from tests.support.tiny_models import SENTENCES, make_model
from zoray.config import load
from zoray.data.class_labels.classes import read_classes
from zoray.errors import ConfigError, DataError
from zoray.ledger.evaluation import CompletionReport
from zoray.run_file.load import dump
from zoray.step.records import Kind
from zoray.step.rollouts.statistics import CompletionSums
from zoray.system.progress import progress

SECRET = "Jane-Roe"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return str(make_model("bert", tmp_path_factory.mktemp("model"), num_hidden_layers=1, head="base"))


@pytest.fixture
def configure(model, tmp_path):
    def configure(*overrides, labels=("bad",)):
        rows = [{"text": text, "label": label} for label in labels for text in SENTENCES]
        (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        task = {"labels": ["good", "bad"], "max_length": 8}
        keys = {"model": model, "task": task, "sites": {"a": {"train": str(tmp_path / "a.jsonl")}}}
        (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys | {"max_steps": 2, "optimizer": "adamw"}))
        return load(tmp_path / "run.yaml", overrides)

    return configure


@pytest.fixture
def actor():
    actor = ReplicaActor()
    yield actor
    logging.getLogger("zoray").removeHandler(actor._warnings)


@pytest.mark.slow
def test_an_error_in_the_data_stays_on_their_machine(configure, actor, tmp_path):
    with pytest.raises(DataError, match="site=a") as raised:
        actor.load("r0", configure("site=a", labels=[SECRET]), "")
    assert SECRET not in "".join(traceback.format_exception(raised.value))
    assert SECRET in (tmp_path / "cache/logs/replicas.log").read_text()


def test_warnings_and_failed_passes_stay_too(configure, actor, tmp_path):
    def fail(*_):
        logging.getLogger("zoray.data").warning(SECRET)
        raise KeyError(SECRET)

    actor.load("r0", configure("site=a"), str(tmp_path))
    reply = actor.handshake(actor.make_trainable_file())
    actor.join(reply.header, bytes(32), {})
    actor.checked.batches.of_pass = fail
    item = Item(Kind.PASS, 0)
    outcome = decode_reply("r0", item, actor.work(encode_request(item, b"")))
    assert isinstance(outcome, Failed)
    sent = pickle.dumps((reply, outcome, actor.report()))
    kept = (tmp_path / "cache/logs/replicas.log").read_bytes()
    assert all(text in kept and text not in sent for text in (SECRET.encode(), b"7 of 7"))


def test_completions_leave_as_counts(configure):
    redaction = redaction_for(configure())
    report = redaction.completions(CompletionReport(4, 9, 1, 0.5, [SECRET], (1.0, SECRET), (0.0, SECRET)))
    assert report.answers == 4 and report.reasons and SECRET not in repr(report)
    sums = CompletionSums()
    sums.count_texts([SECRET])
    assert CompletionSums.of(redaction.statistics(sums.numbers())) == CompletionSums(completions=1)


@pytest.mark.parametrize(
    ("given", "cells", "rows"),
    [("[good, bad]", ["BAD", 1], [0, 14]), ("[2, 1, 0]", [0, "2.0"], [7, 0, 7]), ("[true, false]", [True], [7, 0])],
)
def test_classes_have_the_order_of_the_run_file(configure, given, cells, rows):
    assert read_classes(configure("site=a", f"task.labels={given}", labels=cells)).rows == rows


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        (["task.labels=null"], "task.labels"),
        (["task.labels=[a, a]"], "task.labels"),
        (["max_steps=null"], "max_steps"),
        (["task={}"], "task.kind"),
        (["optimizer=null", "trainable=head"], "trainable"),
        (["task={prompt: '{text}', label_words: {0: a, 1: b}, examples: 2}"], "task.examples"),
        (["task.train=a.jsonl"], "task.train"),
        (["site=b"], "site"),
        (["sites={}"], "sites"),
        (["sites=[a, b]"], "sites"),
        (["sites.b={train: b, weight: 2}"], "weight"),
        (["sites.b={trian: b}"], "train"),
        (["sites.St_Mary.train=b"], "St_Mary"),
    ],
)
def test_keys_that_cannot_work_are_refused(configure, overrides, key):
    with pytest.raises(ConfigError, match=key):
        configure(*overrides)


def test_a_stored_configuration_gives_each_site_its_files(configure, tmp_path):
    config = configure("sites.b={train: b.csv, eval: c.csv}", "eval_steps=1")
    (tmp_path / "config.yaml").write_text(dump(config))
    assert load(tmp_path / "config.yaml", stored=True) == config
    assert load(tmp_path / "config.yaml", ["site=b"], stored=True) == config.at_site("b")
    assert config.at_site("b").task.eval == "c.csv" and config.at_site("a").task.eval is None
    assert config.files == [config.model]


def test_progress_leaves_a_site_without_its_figures(configure, monkeypatch, caplog):
    monkeypatch.setattr(progress, "filters", [])
    with monkeypatch.context() as patch:
        patch.setattr("os.dup2", lambda *_: None)
        patch.setattr("sys.stdout", sys.stdout)
        patch.setattr("sys.stderr", sys.stderr)
        redaction_for(configure("site=a")).redact_output()
        sys.stdout.close()
    progress.info("%d rows", 12345)
    assert caplog.records[-1].name == progress.name and "12345" not in caplog.text
