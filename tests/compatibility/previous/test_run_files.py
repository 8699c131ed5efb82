"""A run file of the previous release trains the same today: method, rate, batch and examples."""

import json

import pytest

from tests.compatibility.previous.run_files import RECORD, TASKS, recorded, resolve
from tests.compatibility.previous.tree import read_release


def changes(before, today):
    """Return both values of all that differs, by run file. A key that the release did not have is no change."""
    changed = {}
    for line, old in before.items():
        new = today[line]
        if isinstance(new, str):
            changed[line] = new
        elif values := {key: (old[key], new.get(key)) for key in old if old[key] != new.get(key)}:
            changed[line] = values
    return changed


def test_the_record_is_that_of_the_previous_release():
    advice = "run `python -m tests.compatibility.previous.run_files`"
    assert json.loads(RECORD.read_text("utf-8"))["commit"] == read_release().commit, advice
    assert sum(len(recorded(name)) for name in TASKS) >= 250


@pytest.mark.slow
@pytest.mark.parametrize(  # each run file with a reward starts a process
    "name", [pytest.param(name, marks=pytest.mark.release) if name == "rewards" else name for name in TASKS]
)
def test_a_run_file_keeps_its_meaning(name, tmp_path):
    before = recorded(name)
    if name == "labels":  # a new head has other defaults now, and the changelog names the key that undoes them
        written = {line: keys for line, keys in before.items() if "learning_rate" in line}
        before = written | {f"{line} model_rules=6": keys for line, keys in before.items()}
    assert changes(before, resolve(name, tmp_path, list(before))) == {}


@pytest.mark.slow
def test_a_default_that_lets_a_probe_read_other_examples_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr("zoray._core.trainables.head._WIDE_PASSES", {})
    line = "trainable=head directions=512"
    changed = changes({line: recorded("probe")[line]}, resolve("probe", tmp_path, [line]))[line]
    assert changed["rows"] == (2048, 4096) and "tokens" in changed
