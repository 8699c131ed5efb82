"""Data mean what their owner meant: several forms, labels under any name, types, titles, and the size of an epoch."""

import math
import os
import subprocess
import sys
from contextlib import nullcontext

import openpyxl
import pytest

from launch.inputs import local_files
from launch.preparing.preview import preview
from tests.support.data_sets import CHAT, learned, opened
from tests.support.paths import MODEL
from zoray.config import load
from zoray.data.encoders.choices import choices_of
from zoray.errors import ConfigError, DataError, ZorayError
from zoray.run_file import data_size as _data_size
from zoray.run_file.load import dump
from zoray.schema.fixed import fixed_keys

ALPACA = {"instruction": "Hour?", "output": "Noon.", "text": "formatted"}
TICKETS = "A lamp,electric\nA tap,water\nA fuse,electric\nA pipe,water\n"


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [[], ["task.train=part*"]])
def test_each_file_is_read_in_its_form(configure, tmp_path, capsys, overrides):
    files = {
        "part1.txt": "A long story.",
        "part2.jsonl": [CHAT],
        "part3.json": [ALPACA],
        "part4.csv": "Question,Answer\nA?,7",
    }
    config = configure(files, *overrides)
    texts = ["A long story.", "Monday.", "Noon.", "7"][len(overrides) :]  # a pattern leaves out texts beside tables
    assert learned(config) == texts and config.expected_examples == len(texts)
    preview(str(tmp_path / "run.yaml"), overrides)
    shown = capsys.readouterr().out
    assert all(f"⟦{text}" in shown for text in texts)
    assert set(local_files(config, str(tmp_path / "run.yaml"))) == {"model", *(["part*"] if overrides else files)}
    (tmp_path / "config.yaml").write_text(dump(config))
    assert load(tmp_path / "config.yaml", stored=True) == config and "task.other_forms" in fixed_keys(config)


def test_held_out_data_may_have_another_form(configure):
    config = configure({"a.jsonl": [CHAT], "b.jsonl": [ALPACA]}, "task.train=a.jsonl", "task.eval=b.jsonl")
    task = opened(config)
    assert "Noon." in task.tokenizer.decode(task.eval_batch(0)["input_ids"][0])


def test_a_context_that_only_a_later_file_has_is_read(configure):
    config = configure({"a.csv": "question,answer\nA?,b", "b.csv": "question,context,answer\nC?,Notes,d"})
    assert "Notes" in learned(config, "input_ids")[1]


@pytest.mark.parametrize("trainable", ["lora", "head"])
def test_tables_with_other_names_share_their_classes(configure, trainable):
    files = {"a.csv": f"text,label\n{TICKETS}", "b.jsonl": [{"sentence": "A stove", "class": "gas"}]}
    assert learned(configure(files, f"trainable={trainable}")) == ["electric", "water"] * 2 + ["gas"]


@pytest.mark.parametrize(
    ("table", "column"),
    [
        (f"text,category\n{TICKETS}", "category"),
        (f"text,Who Comes\n{TICKETS}", "Who_Comes"),
        (f"Meldung,Gewerk\n{TICKETS}", "Gewerk"),
        ("id,text,keyword,target\n1,a,x,0\n2,b,x,1\n3,c,y,0\n4,d,y,1", "target"),
        ("text,team\n" + "a,x\n" * 1500 + "b,y\n", "team"),
        ("text,id\na b,1\nc d,2\ne f,3\ng h,4", None),
        ("text,opened\n" + "a,2026-01-01\nb,2026-01-02\n" * 2, None),
    ],
    ids=range(7),
)
def test_labels_are_recognized_by_their_values(configure, table, column):
    assert getattr(configure({"a.csv": table}, "max_steps=1").task, "label_column", None) == column


def test_documents_stay_documents(configure, caplog):
    assert configure({"a.csv": f"text,source\n{TICKETS}"}, "max_steps=1").task.kind == "causal_lm"
    assert "task.label_column" in caplog.text
    assert (
        configure({"a.csv": f"text,category\n{TICKETS}"}, "max_steps=1", "task.kind=causal_lm").task.kind == "causal_lm"
    )


@pytest.mark.slow
@pytest.mark.parametrize("top", ["Text\n\n", "Tickets, March\n,\n", "Exported by,Anna\n", "# label,text\n"])
@pytest.mark.parametrize("suffix", [".csv", ".txt", ".xlsx"])
def test_titles_and_empty_rows_neither_hide_the_form_nor_count(configure, tmp_path, top, suffix):
    table = f"{top}review,category\n{TICKETS},\n\n"
    book = openpyxl.Workbook()
    book.active.append(["A cover sheet"])
    sheet = book.create_sheet()
    for line in table.splitlines():
        sheet.append(line.split(","))
    book.save(tmp_path / "a.xlsx")
    config = configure({"a.csv": table, "a.txt": table.replace(",", "\t")}, f"task.train=a{suffix}")
    assert (config.task.text_column, config.task.label_column, config.expected_examples) == ("review", "category", 4)


def test_values_of_other_types(configure):
    rows = [{"text": 1984, "label": ["a"]}, {}, {"text": None, "label": ""}, None, {"text": True, "label": "['b']"}]
    config = configure({"a.jsonl": rows})
    assert (learned(config, "input_ids"), learned(config)) == (["1984", "true"], ["a", "b"])
    assert learned(configure({"b.jsonl": [{"q": "Sum?", "a": 7}]}, "task.prompt={q}", "task.answer=a")) == ["7"]


def test_nan_is_an_empty_cell(configure):
    config = configure({"a.jsonl": [{**ALPACA, "input": math.nan}]})
    assert "nan" not in learned(config, "input_ids")[0]


def test_epochs_of_packed_text_are_counted_in_tokens(configure, monkeypatch):
    files = {"a.jsonl": [{"text": "水道が漏れています。" * (1 + number % 5)} for number in range(100)]}
    keys = ["num_train_epochs=2", "estimator=backprop", "batch_size=4", "task.max_length=16"]
    config = configure(files, *keys)
    task = opened(config)
    assert config.max_steps == 2 * math.ceil(task.train_size / 4)
    assert all("do not fill a sequence" in warning for warning in task.warnings)
    monkeypatch.setattr(_data_size, "_SAMPLE_CHARACTERS", 1000)
    assert configure(files, *keys).max_steps == pytest.approx(config.max_steps, rel=0.05)

    without_tokenizer = configure(files, *keys, "model=/only/on/the/cluster")
    warnings = opened(without_tokenizer.model_copy(update={"model": config.model})).warnings
    (warning,) = set(warnings) - set(task.warnings)
    assert f"max_steps={config.max_steps}" in warning


def test_names_that_look_like_numbers_need_no_max_steps(tmp_path):
    (tmp_path / "2026").mkdir()
    (tmp_path / "2026" / "a.csv").write_text(f"text,1.10\n{TICKETS}")
    (tmp_path / "run.yaml").write_text(f"model: {MODEL}\nrun_name: 1.10\ntask: {{train: 2026, label_column: 1.10}}")
    config = load(tmp_path / "run.yaml")
    assert (config.run_name, config.task.label_column, config.max_steps) == ("1.10", "1.10", 1)
    with pytest.raises(ConfigError, match=r"^eval_steps"):
        load(tmp_path / "run.yaml", ["eval_steps=1"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "keys", "value", "remedy"),
    [
        ({"a.csv": "text,team,size\n" + "a,x,s\nb,y,m\n" * 2}, [], "team (x, y)", ["task.label_column=team"]),
        ({"a.csv": f"My title\nbody,team\n{TICKETS}"}, ["task.text_column=bod"], "'body'", ["task.text_column=body"]),
        ({"a.jsonl": [CHAT], "b.csv": "q,a\nb,c"}, [], "'q'", ["task.other_forms=[{prompt: '{q}', text_column: a}]"]),
        (
            {"a.jsonl": [CHAT], "b.csv": f"text,label\n{TICKETS}"},
            [],
            "b.csv",
            ["task.other_forms=[{text_column: text}]"],
        ),
        ({"a.csv": 'text,label\na,"1,2"\nb,2'}, [], "1,2", ["task.label_separator=,"]),
        ({"x-train.jsonl": [CHAT], "x-test.jsonl": [CHAT]}, ["task.train=x*"], "x-train*", ["task.train=x-train*"]),
        ({"a.jsonl": [CHAT]}, ["task.train=[{path: a.jsonl}]"], "'path'", ["task.train=[a.jsonl]"]),
    ],
)
def test_a_refusal_shows_the_value_and_its_advice_works(configure, files, keys, value, remedy):
    with pytest.raises(ZorayError) as refusal:
        opened(configure(files, *keys))
    assert value in str(refusal.value) and remedy[0].partition("=")[0] in str(refusal.value)
    assert opened(configure(files, *keys, *remedy)).train_size


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "locale", [{"PYTHONIOENCODING": "latin-1"}, {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}]
)
def test_output_in_any_locale(configure, tmp_path, locale):
    configure({"données.csv": "text,label\ncafé,水\ntea,b"})
    command = [sys.executable, "-m", "zoray", "preview", str(tmp_path / "run.yaml")]
    done = subprocess.run(command, env=os.environ | locale, cwd=MODEL.parents[1], capture_output=True, check=True)
    assert b"[[\\u6c34]]" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "answer", "keys", "right"),
    [
        *((["Rome", "Paris"], answer, [], "Paris") for answer in (1.0, " 1", "B", "paris ", "['Paris']")),
        ("['Rome' 'Paris']", "1", [], "Paris"),
        ([10, 20], 20, [], "20"),
        ([1, 2], 1, [], None),
        ([1, 2], 1, ["task.choices=options | map('string') | list", "task.answer=label | int"], "2"),
        ([1, 2], 1, ["task.choices=options | map('string') | list", "task.answer=label | string"], "1"),
        (["Rome", "Paris"], "2", [], None),
        (["Rome", "Paris"], "2", ["task.answer=label | int - 1"], "Paris"),
    ],
)
def test_choices_and_answers_of_other_types(configure, options, answer, keys, right):
    row = {"options": options, "label": answer}
    task = configure({"a.jsonl": [row]}, "task.prompt=Which?", "task.choices=options", *keys).task
    with nullcontext() if right else pytest.raises(DataError, match=repr(answer)):
        choices, numbers = choices_of(task, row, "here")
        assert [choices[number] for number in numbers] == [right]
