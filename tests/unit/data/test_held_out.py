"""Held-out rows: splitting them off by `task.eval_share`, and noticing those that are trained on too."""

import csv
import json
import random
from pathlib import Path

import pytest
from typer.testing import CliRunner

from launch._internal.policy.uploads import local_matches
from launch.cli import app
from tests.support.paths import ROOT
from tests.support.without_ray import without_ray
from zoray._core.config.load import load
from zoray._core.data.load import load_task
from zoray._core.data.source import find_files
from zoray._core.models.source import load_tokenizer
from zoray._core.schema.fixed import fixed_keys
from zoray.errors import ConfigError, DataError

ROWS = [{"text": f"the film number {number}", "label": number % 2} for number in range(200)]
FIRST_HELD_OUT = [3, 6, 16, 19, 21]
"""At a share of 0.2. Stored runs depend on this choice."""

LABELS = {"kind": "classification"}
WORDS = {"kind": "classification", "prompt": "{text}:", "label_words": {0: "a", 1: "the"}, "examples": 2}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved(rows, name="train.jsonl"):
    with open(name, "w", newline="") as file:
        if name.endswith(".csv"):
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
        else:
            file.writelines(json.dumps(row) + "\n" for row in rows)
    return name


def written(task, **keys):
    usual = {"model": str(ROOT / "tests" / "model"), "optimizer": "adamw", "max_steps": 2, "run_name": "r"}
    return saved([usual | {"task": task, "replicas": 1} | keys], "run.yaml")


def opened(task, **keys):
    config = load(written(task, **keys))
    return load_task(config, load_tokenizer(config.model_keys))


def sides(task):
    """Return the texts of the training examples and of the held-out ones."""
    batches = [[task.batch(range(task.train_size))], map(task.eval_batch, range(task.eval_batches))]
    decode = task.tokenizer.batch_decode
    return [
        [text for batch in side for text in decode(batch["input_ids"], skip_special_tokens=True)] for side in batches
    ]


def zoray(*words):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    return " ".join(result.output.split())


def test_a_rows_content_decides_its_side_in_any_format_and_order():
    training, held_out = sides(opened(LABELS | {"train": saved(ROWS * 2), "eval_share": 0.2}))
    assert len(training) + len(held_out) == 400 and not set(training) & set(held_out)
    assert sorted(int(text.split()[-1]) for text in set(held_out))[:5] == FIRST_HELD_OUT and 50 < len(held_out) < 110
    shuffled = [{"label": row["label"], "id": "x", "text": row["text"]} for row in random.Random(0).sample(ROWS, 200)]
    _, again = sides(opened(LABELS | {"train": saved(shuffled, "train.csv"), "eval_share": 0.2}))
    assert set(again) == set(held_out)


def test_few_shot_examples_and_epochs_come_from_the_training_side():
    task = WORDS | {"train": saved(ROWS), "eval_share": 0.8}
    training, held_out = sides(opened(task))
    *examples, _ = training[0].split("\n\n")
    asked = {text.split("\n\n")[-1].partition(":")[0] for text in held_out}
    assert examples and not asked & {example.partition(":")[0].strip() for example in examples}
    assert load(written(task, max_steps=None, num_train_epochs=1)).expected_examples == len(training)


def test_the_share_is_fixed_for_a_run_and_leaves_other_runs_as_they_were():
    task = LABELS | {"train": saved(ROWS)}
    assert "task.eval_share" not in fixed_keys(load(written(task)))
    assert fixed_keys(load(written(task | {"eval_share": 0.1}, eval_steps=1)))["task.eval_share"] == 0.1


@pytest.mark.parametrize("share", [0.0001, 0.9999])
def test_a_side_without_rows_is_refused(share):
    with pytest.raises(DataError, match=r"task\.eval_share"):
        opened(LABELS | {"train": saved(ROWS[:6]), "eval_share": share})


def test_private_rows_are_not_split():
    with pytest.raises(ConfigError, match="share"):
        load(written(LABELS | {"train": saved(ROWS), "eval_share": 0.1}, privacy={"epsilon": 8}))


def test_another_file_of_held_out_rows_changes_no_training_row():
    task = LABELS | {"train": saved(ROWS), "eval_share": 0.2}
    other = opened(task | {"eval": saved([{"text": "new", "label": 0}], "eval.jsonl")})
    assert other.digest == opened(task).digest and other.eval_size == 1
    assert any("task.eval_share" in warning for warning in other.warnings)


@pytest.mark.parametrize("key", ["val_size", "val_set_size"])
def test_a_converted_file_holds_its_share_out(key):
    theirs = {"base_model": str(ROOT / "tests" / "model"), "datasets": [{"path": saved(ROWS), "type": "completion"}]}
    zoray(
        "init",
        "--from",
        saved([theirs | {key: 0.1, "eval_steps": 5, "max_steps": 10}], "theirs.yaml"),
        "--to",
        "ours",
    )
    config = load(next(Path("ours").glob("*.yaml")))
    assert config.task.eval_share == 0.1 and config.eval_steps == 5


def test_held_out_examples_that_are_trained_on_are_counted_and_named():
    held_out = [{"text": "new", "label": 0}, ROWS[7], {"text": "newer", "label": 1}, ROWS[199]]
    keys = LABELS | {"train": saved(ROWS), "eval": saved(held_out, "eval.jsonl")}
    task = opened(keys)
    assert task.count_also_trained() == 2
    assert "2 of 4" in task.warnings[-1] and "2, 4" in task.warnings[-1]
    assert task.warnings[-1] in zoray("preview", "run.yaml")
    assert opened(keys | {"eval": saved(held_out[::2], "eval.jsonl")}).count_also_trained() == 0
    assert "also among" not in zoray("preview", "run.yaml")


def test_a_replica_that_joins_does_not_compare_large_data(monkeypatch):
    monkeypatch.setattr("zoray._core.data.base._QUICKLY_COMPARED", 100)
    task = opened(LABELS | {"train": saved(ROWS), "eval": saved(ROWS[:3], "eval.jsonl")})
    assert (task.count_also_trained(only_if_quick=True), task.count_also_trained()) == (None, 3)


@pytest.mark.slow
def test_the_summary_the_card_and_an_evaluation_say_so(tmp_path):
    run_file = written(
        LABELS | {"train": saved(ROWS), "eval": saved([*ROWS[:3], {"text": "new", "label": 1}], "e.jsonl")}
    )
    with without_ray():
        zoray("train", run_file)
    zoray("export", "r", "--to", "model")
    for text in (zoray("status", "r"), zoray("eval", "r"), (tmp_path / "model" / "README.md").read_text()):
        assert "3 of 4 held-out examples" in text


@pytest.mark.parametrize(("splits", "advised"), [("train valid test", "data/val*"), ("train test", "task.eval_share")])
def test_advice_does_not_choose_a_model_by_the_test_split(splits, advised, tmp_path):
    (tmp_path / "data").mkdir()
    for split in splits.split():
        saved(ROWS, f"data/{split}.jsonl")
    with pytest.raises(DataError) as refusal:
        find_files("data")
    assert advised in refusal.value.advice and "data/test" not in refusal.value.advice


def test_only_what_the_user_wrote_is_a_pattern(tmp_path, monkeypatch):
    folder = tmp_path / "[2026] tickets"
    (folder / "data").mkdir(parents=True)
    monkeypatch.chdir(folder)
    for number in range(3):
        saved(ROWS[number::3], f"data/train-{number}.jsonl")
    assert opened(LABELS | {"train": "data/train-*.jsonl"}).train_size == 200
    assert (
        len(find_files(f"{folder}/data/train-[01]*")) == len(local_matches([f"{folder}/data/train-[01]*"], folder)) == 2
    )


def test_a_table_whose_first_line_is_a_row_is_refused(tmp_path):
    lines = [f"{row['text']}\t{'spam' if row['label'] else 'ham'}\n" for row in ROWS]
    (tmp_path / "rows.tsv").write_text("".join(lines))
    with pytest.raises(ConfigError, match="no header"):
        load(written({"train": "rows.tsv"}))
    (tmp_path / "rows.tsv").write_text("".join(["text\tspam\n", *lines]))
    assert opened({"train": "rows.tsv"}).train_size == 200
