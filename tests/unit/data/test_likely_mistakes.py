"""A run does not train on data that are probably not what the user meant, unless `task.accept` names them."""

import json

import pytest

from tests.support.chats import opened
from tests.support.paths import MODEL
from zoray.data.class_labels.class_numbering import LabelCount, number_classes
from zoray.errors import DataError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import RunFile
from zoray.step.loading.task import load_task

TEXTS = {"kind": "causal_lm", "text_column": "text"}
LABELS = {"kind": "classification", "text_column": "text", "label_column": "label"}


def lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def completed(folder, rows, task, *keys):
    (folder / "rows.jsonl").write_text(lines(rows))
    words = [f"task.{key}={value}" for key, value in {"train": folder / "rows.jsonl", **task}.items()]
    return RunFile(None, [f"model={MODEL}", *words, *keys]).complete()


@pytest.mark.parametrize("other", ["more/b.jsonl", "b.txt"])
def test_a_folder_is_not_read_in_part(other, tmp_path):
    (tmp_path / "data" / "more").mkdir(parents=True)
    (tmp_path / "data" / "a.jsonl").write_text(lines([{"text": "good film"}] * 3))
    (tmp_path / "data" / "README.md").write_text("Reviews")
    assert opened(tmp_path, tmp_path / "data", None, TEXTS).train_size
    (tmp_path / "data" / other).write_text(lines([{"text": "bad film"}]))
    with pytest.raises(DataError, match="part_of_folder"):
        opened(tmp_path, tmp_path / "data", None, TEXTS)
    assert opened(tmp_path, tmp_path / "data", None, TEXTS | {"accept": ["part_of_folder"]}).train_size


def test_stray_quotation_marks_swallow_no_rows(tmp_path):
    rows = [f"film {number} is fine,{'ab'[number % 2]}" for number in range(30)]
    rows[5], rows[20] = '"a fine film,a', 'a screen of 12",b'
    (tmp_path / "rows.csv").write_text("\n".join(["text,label", *rows, ""]))
    with pytest.raises(DataError, match="quoted_rows"):
        opened(tmp_path, tmp_path / "rows.csv", None, LABELS)
    assert opened(tmp_path, tmp_path / "rows.csv", None, LABELS | {"accept": ["quoted_rows"]}).train_size == 15


@pytest.mark.parametrize(("used", "accepts", "is_kept"), [(2, False, False), (2, True, True), (3, False, True)])
def test_numbers_are_a_checkpoints_classes_only_if_they_are_all_of_them(used, accepts, is_kept):
    trained = ["negative", "neutral", "positive"]
    labels = [LabelCount(str(number), 10, "row 1") for number in range(used)]
    assert (number_classes(labels, None, trained, [], accepts).names == trained) == is_kept


def test_a_linear_probe_reads_all_rows(tmp_path):
    rows = [{"text": f"film {number}", "label": "ab"[number % 2]} for number in range(5000)]
    assert completed(tmp_path, rows, LABELS, "trainable=head").plan.distinct_examples >= 5000


@pytest.mark.parametrize("words", [{}, {"prompt": '"{text} is"', "label_words": "{a: good, b: bad, c: film}"}])
def test_a_linear_probes_sample_has_every_class(words, tmp_path):
    rows = [{"text": f"film {number}", "label": "ab"[number % 2] if number != 777 else "c"} for number in range(2000)]
    task = ({"kind": "classification", "examples": 0} if words else LABELS) | words | {"eval": "null"}
    config = completed(tmp_path, rows, task, "trainable=head", "per_direction_batch_size=4")
    task = load_task(config, load_tokenizer(config.model_keys))
    batch = task.batch(range(task.train_size))
    assert task.train_size < 100 and batch["right" if words else "labels"].bincount()[2] == 1


@pytest.mark.parametrize(("count", "task", "steps"), [(16, {}, 16), (64, {}, 32), (640, {}, 40), (64, LABELS, 4)])
def test_a_small_table_gets_more_than_an_epoch_unless_it_trains_a_head(count, task, steps, tmp_path):
    rows = [{"prompt": "Which?", "text": f"film {number}", "label": "ab"[number % 2]} for number in range(count)]
    answers = TEXTS | {"prompt": '"{prompt}"', "chat": "false"}
    assert completed(tmp_path, rows, (task or answers) | {"eval": "null"}, "optimizer=adamw").max_steps == steps


def test_a_long_run_evaluates_on_more_rows(tmp_path):
    rows = [{"text": f"film {number}", "label": "ab"[number % 2]} for number in range(100)]
    task = LABELS | {"eval": tmp_path / "rows.jsonl"}
    short, long = (completed(tmp_path, rows, task, "optimizer=adamw", f"max_steps={steps}") for steps in (100, 10_000))
    assert short.max_eval_samples == 200 and long.max_eval_samples > 2000
