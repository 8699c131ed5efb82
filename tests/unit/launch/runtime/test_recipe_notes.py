"""A run of `calibrated` with a new head is told what does better."""

import json

import pytest
from typer.testing import CliRunner

from launch.cli import app
from tests.support.tiny_models import make_model

LABEL_WORDS = "task.prompt='{text}'", "task.label_words={0: a, 1: the}", "task.examples=0"


@pytest.mark.parametrize(
    ("head", "keys", "is_noted"),
    [
        ("causal_lm", (), True),
        ("causal_lm", LABEL_WORDS, False),
        ("causal_lm", ("trainable=head",), False),
        ("classification", (), False),
    ],
)
def test_preview_names_the_better_recipes_only_for_a_new_head(head, keys, is_noted, tmp_path):
    (tmp_path / "train.jsonl").write_text('{"text": "a good film", "label": 1}\n{"text": "dull", "label": 0}\n' * 8)
    task = {"kind": "classification", "train": "train.jsonl"}
    run = {"model": str(make_model("llama", tmp_path, head=head)), "task": task, "trainable": "calibrated"}
    (tmp_path / "run.yaml").write_text(json.dumps(run))
    result = CliRunner().invoke(app, ["preview", str(tmp_path / "run.yaml"), *keys], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert all(word in result.stderr for word in ("probe", "head", "adamw", "label_words")) == is_noted
