"""A run file of `model` and `task.train` alone, and what `zoray preview` shows of it."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from launch.preparing.preview import preview
from tests.support.chat_templates import ROLE_IN_BRACKETS
from tests.support.chats import EOS, SHAREGPT, TWO_TURNS, assistant
from tests.support.paths import MODEL
from zoray.config import load
from zoray.errors import ConfigError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import dump
from zoray.step.loading.task import load_task

ASKED = f"[user]\nDay?{EOS}[assistant]\n"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tiny model with a chat template, and without weights."""
    folder = tmp_path_factory.mktemp("chat") / "model"
    shutil.copytree(MODEL, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    (folder / "chat_template.jinja").write_text(ROLE_IN_BRACKETS)
    return folder


def run_file(folder: Path, model: Path, rows: list[Any]) -> str:
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "run.yaml").write_text(json.dumps({"model": str(model), "task": {"train": "rows.jsonl"}}))
    return str(folder / "run.yaml")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "kind", "begins", "trained"),
    [
        ({"messages": TWO_TURNS, "text": "a"}, "causal_lm", ASKED, f"Monday.{EOS}Noon.{EOS}"),
        ({"conversations": SHAREGPT, "system": "Hm."}, "causal_lm", "[system]\nHm.", f"Monday.{EOS}Noon.{EOS}"),
        ({"instruction": "Day?", "input": "", "output": "Monday.", "text": "a"}, "causal_lm", ASKED, f"Monday.{EOS}"),
        ({"instruction": "a", "context": "b", "response": "c"}, "causal_lm", "[user]\na\n\nb", f"c{EOS}"),
        ({"Question": "Day?", "Answer": 7}, "causal_lm", ASKED, f"7{EOS}"),
        ({"prompt": "Day?", "completion": " Monday."}, "causal_lm", "Day? M", f" Monday.{EOS}"),
        ({"prompt": TWO_TURNS[:3], "completion": TWO_TURNS[3:]}, "causal_lm", ASKED, f"Noon.{EOS}"),
        (
            {"prompt": "Day?", "chosen": " Monday.", "rejected": " No."},
            "multiple_choice",
            "Day? M",
            " Monday.<|endoftext|>",
        ),
        (
            {"chosen": TWO_TURNS, "rejected": [*TWO_TURNS[:3], assistant("No.")]},
            "multiple_choice",
            ASKED,
            f"Noon.{EOS}",
        ),
        ({"article": "Day?", "summary": "Monday."}, "causal_lm", ASKED, f"Monday.{EOS}"),
        ({"text": "The name."}, "causal_lm", "The name.", f"The name.{EOS}"),
    ],
)
def test_the_form_is_recognized_and_previewed_as_it_is_trained(
    tmp_path: Path, model: Path, capsys: pytest.CaptureFixture[str], row: Any, kind: str, begins: str, trained: str
) -> None:
    path = run_file(tmp_path, model, [row])
    preview(path, [], as_json=True)
    shown = json.loads(capsys.readouterr().out)
    assert shown["text"].startswith(begins) and shown["trained_text"] == trained
    config = load(path)
    batch = load_task(config, load_tokenizer(config)).batch([0])
    assert (batch["input_ids"][0].tolist(), batch["labels"][0].tolist()) == (shown["input_ids"], shown["labels"])
    assert (config.task.kind, config.task.max_length, config.max_steps) == (
        kind,
        256,
        8 if kind == "causal_lm" and config.loss != "dpo" else 1,
    )

    (tmp_path / "config.yaml").write_text(dump(config))
    (tmp_path / "rows.jsonl").unlink()
    assert load(tmp_path / "config.yaml", stored=True) == config


@pytest.mark.slow
def test_texts_with_labels_are_a_classification_of_one_epoch(
    tmp_path: Path, model: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    rows = [
        {"text": "a \x1b[2J [bold] name" * (i + 1), "label": "odd" if i % 3 else "round", "id": i} for i in range(130)
    ]
    path = run_file(tmp_path, model, rows)
    assert (load(path).task.architecture, load(path).max_steps) == ("classifier", 9)
    assert "9 is one epoch" in caplog.text and "'classification'" in caplog.text
    assert load(path, ["find_rate=true"]).max_steps == 17 and load(path, ["trainable=head"]).max_steps == 100
    preview(path, ["task.max_length=8"])
    text = capsys.readouterr().out
    for fact in ("130 rows", "2 classes: odd 86, round 44", "(8): 130 examples", "⟦round⟧", "\\x1b"):
        assert fact in text


@pytest.mark.parametrize(
    "row",
    [
        {"a": "b", "c": "d"},
        {"prompt": "a", "completion": "b", "label": False},
        {"question": "a", "choices": ["b", "c"], "answer": 1},
    ],
)
def test_other_forms_are_not_guessed(tmp_path: Path, model: Path, row: Any) -> None:
    with pytest.raises(ConfigError, match=f"no known form: {', '.join(row)}"):
        load(run_file(tmp_path, model, [row]))


@pytest.mark.parametrize("keys", [[], ["task.kind=causal_lm"]])
def test_data_that_only_the_cluster_has(tmp_path: Path, model: Path, keys: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"(?s)cannot be opened here.*zoray submit.*give max_steps"):
        load(run_file(tmp_path, model, []), ["task.train=/volume/rows.jsonl", *keys])


@pytest.mark.slow
def test_an_encoder_decoder_shows_its_source_and_its_target(
    tmp_path: Path, tiny_model: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    path = run_file(
        tmp_path, tiny_model("t5", tmp_path), [{"instruction": "a film", "output": "good", "system": "the"}]
    )
    capsys.readouterr()  # of saving the model
    preview(path, [], as_json=True)
    shown, config = json.loads(capsys.readouterr().out), load(path)
    batch = load_task(config, load_tokenizer(config)).batch([0])
    assert (shown["text"], shown["trained_text"]) == ("the a film </s>", "good </s>")
    assert (batch["input_ids"][0].tolist(), batch["labels"][0].tolist()) == (shown["input_ids"], shown["labels"])


def test_an_encoder_decoder_may_answer_in_several_lines(tmp_path: Path, tiny_model: Any) -> None:
    path = run_file(tmp_path, tiny_model("t5", tmp_path), [{"article": "a film", "summary": "good\nend"}])
    config = load(path, ["task.prompt={article}", "task.answer=summary"])
    task = load_task(config, load_tokenizer(config))
    assert task.tokenizer.batch_decode(task.batch([0])["labels"]) == ["good end </s>"]
    assert (config.task.kind, task.objective.generator.stops) == ("generation", [])


def test_the_folder_of_a_reward_is_recorded(tmp_path: Path, model: Path) -> None:
    (tmp_path / "mine.py").touch()
    task = load(run_file(tmp_path, model, [{"prompt": "a"}]), ["task.reward=mine:f"]).task
    assert (task.kind, task.functions_dir, task.max_length) == ("reward", str(tmp_path), 256)


@pytest.mark.slow
def test_a_preview_needs_neither_torch_nor_ray(tmp_path: Path, model: Path) -> None:
    code = (
        "import sys; from launch.preparing.preview import preview; preview(sys.argv[1], []); "
        "print([name for name in sys.modules if name.partition('.')[0] in ('torch', 'ray')])"
    )
    command = [sys.executable, "-c", code, run_file(tmp_path, model, [{"messages": TWO_TURNS}])]
    text = subprocess.run(command, cwd=MODEL.parents[1], check=True, capture_output=True, text=True).stdout
    assert f"{ASKED}⟦Monday.{EOS}⟧[user]" in text and text.endswith("[]\n")
