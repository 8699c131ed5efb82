"""Rows without a reply are counted, in a preview and in a run."""

import json

import pytest

from launch.preparing.preview import preview
from tests.support.paths import MODEL
from zoray.data.encoders.useless_rows import counting_empty
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.step.loading.task import load_task


def test_the_warning_has_the_number_and_the_first_row(tmp_path, capsys):
    (tmp_path / "a.csv").write_text("message,reply\nIt drips.,Ask.\nIt leaks.,\nIt hums., \n")
    task = {"kind": "causal_lm", "train": "a.csv", "prompt": "{message}", "text_column": "reply"}
    path = tmp_path / "run.yaml"
    path.write_text(json.dumps({"model": str(MODEL), "task": task, "max_steps": 1}))
    config = load(path)
    (warning,) = load_task(config, load_tokenizer(config)).warnings
    assert "2 of 3" in warning and "a.csv, row " in warning
    preview(str(path), [], count=1, as_json=False)
    assert warning in capsys.readouterr().err


@pytest.mark.parametrize("form", [list, json.dumps])
@pytest.mark.parametrize(
    ("reply", "count"),
    [
        ({"content": " "}, 1),
        ({"content": "a"}, 0),
        ({"content": "", "tool_calls": [{"name": "f", "arguments": {}}]}, 0),
    ],
)
def test_a_chat_is_empty_without_words_and_calls(form, reply, count):
    rows = [({"chat": form([{"role": "user", "content": "a"}, {"role": "assistant", **reply}])}, "row 1")]
    warnings = []
    assert list(counting_empty(iter(rows), "chat", False, warnings.append)) == rows
    assert len(warnings) == count
