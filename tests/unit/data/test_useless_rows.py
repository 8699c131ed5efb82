"""Rows that teach nothing are counted with their cause, and short or odd cells are data."""

import csv
import json

import pytest
from transformers import AutoTokenizer, BertConfig, BertTokenizer

from actors.replica.redaction import redaction_for
from launch.preparing.preview import preview
from launch.results.evaluate import evaluate, show_answers
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.run_builder import build_run
from zoray.errors import ConfigError, DataError
from zoray.run_file.load import load
from zoray.step.loading.task import load_task

MODEL = str(ROOT / "tests" / "model")
TOKENIZER = AutoTokenizer.from_pretrained(MODEL)
DRAFT = " Mix the flour with water, and wait." * 12
PAIRS = [
    {"prompt": "Name a fruit.", "chosen": " A pear.", "rejected": " A brick."},
    {"prompt": "Name a bird.", "chosen": " A wren.", "rejected": " A wren."},
    {"prompt": "Bread?", "chosen": f"{DRAFT} Bake it.", "rejected": f"{DRAFT} Freeze it."},
    {"prompt": "Rolls?", "chosen": f"{DRAFT} Bake them.", "rejected": f"{DRAFT} Boil them."},
]
CHOICES = {"kind": "multiple_choice", "prompt": "{q}", "choices": "options"}
WORDS = {"prompt": "{text} It was", "label_words": {"a": "bad", "b": "good"}}
TRIMS = "{% for m in messages %}{{ m.role }}:{{ m.content | trim }}{{ eos_token }}{% endfor %}"
TRIMS += "{% if add_generation_prompt %}assistant:{% endif %}"


def write_rows(path, rows):
    with path.open("w", newline="") as file:
        if path.suffix == ".csv":
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
        else:
            file.writelines(json.dumps(row) + "\n" for row in rows)
    return str(path)


def run_file(folder, rows, task, name="rows.jsonl", **keys):
    task = {"train": write_rows(folder / name, rows), "max_length": 64, **task}
    keys = {"model": MODEL, "task": task, "optimizer": "adamw", "max_steps": 2, **keys}
    (folder / "run.yaml").write_text(json.dumps(keys))
    return str(folder / "run.yaml")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "task", "parts"),
    [
        (PAIRS, {}, ["3 of 4 rows", "in 1, the texts are equal", "in 2, they differ only beyond task.max_length"]),
        (
            [PAIRS[0], {**PAIRS[1], "rejected": "A wren.\n"}],
            {"chat": True, "chat_template": TRIMS},
            ["1 of 2 rows", "chat template removes"],
        ),
        ([PAIRS[0], {**PAIRS[1], "chosen": ""}], {}, ["1 of 2 rows", "empty right choice"]),
        (
            [{"q": "a", "options": options, "label": 0} for options in (["b", "c", "c"], ["b", "b", "c"])],
            CHOICES,
            ["1 of 2 rows", "the right choice and in a wrong one"],
        ),
        ([{"text": "a", "label": "a"}, {"text": " ", "label": "b"}], WORDS, ["1 of 2 rows", "no text"]),
        ([{"text": "a b", "id": 1}, {"text": "", "id": 2}], {"kind": "causal_lm"}, ["1 of 2 rows", "no text"]),
        (
            [{"q": "a", "answer": "b"}, {"q": "", "answer": "c"}],
            {"kind": "generation", "prompt": "Q: {q}", "max_new_tokens": 4},
            ["1 of 2 rows", "no text"],
        ),
    ],
)
def test_the_run_and_the_preview_count_them(tmp_path, capsys, rows, task, parts):
    path = run_file(tmp_path, rows, task)
    opened = load_task(load(path), TOKENIZER)
    (warning,) = [text for text in opened.warnings if "rows have" in text]
    assert all(part in warning for part in [*parts, "rows.jsonl, row 2"])
    preview(path, [])
    assert warning in capsys.readouterr().err


def test_a_classification_counts_its_empty_texts(tmp_path):
    rows = [{"text": text, "label": label} for text, label in zip([" ", "a", "\n", " "], "abab", strict=True)]
    task = load_task(load(run_file(tmp_path, rows, {"kind": "classification"})), TOKENIZER)
    assert any(warning.endswith("text: 3.") for warning in task.warnings)


@pytest.mark.slow
def test_equal_pairs_are_left_out_of_the_accuracy(tmp_path, capsys):
    path = run_file(tmp_path, PAIRS, {"eval": "rows.jsonl", "score_trained_rows": True}, batch_size=4)
    run = LocalRun(load(path))
    list(run.steps())
    held_out = run.evaluate()
    assert (run.task.train_size, held_out.count, held_out.accuracy) == (4, 1, 1.0)
    preview(path, [])
    assert " A brick." in capsys.readouterr().out


def test_held_out_data_of_equal_pairs_alone_are_refused(tmp_path):
    path = run_file(tmp_path, PAIRS, {"eval": write_rows(tmp_path / "equal.jsonl", PAIRS[1:])})
    for command in (lambda: preview(path, []), lambda: load_task(load(path), TOKENIZER)):
        with pytest.raises(DataError, match=r"(?s)equal\.jsonl, row 1.*max_length"):
            command()


def test_the_counts_of_a_private_run_stay_on_its_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    task = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
    privacy = {"epsilon": 3, "delta": 1e-5, "key": str(tmp_path / "key")}
    config = load(run_file(tmp_path, PAIRS, task, privacy=privacy, loss="dpo"))
    redaction = redaction_for(config)
    assert redaction.data_warnings(load_task(config, TOKENIZER).warnings) == redaction.data_warnings([])
    assert "3 of 4 rows" in (tmp_path / "cache" / "logs" / "replicas.log").read_text()


ODD = ["x", "0", "1", "007", "-1.50", "1e3", "None", "NaN", "null", "N/A", "true", "[]", "[1, 2]", "{x}", ".", "é", " "]
TASKS = {
    "completion": ({"prompt": "{a}", "text_column": "b"}, "{0} {0}"),
    "preferences": ({"prompt": "{a}", "choices": ["b", "other"], "answer": "b"}, "{0} {0}"),
    "choices": ({"prompt": "{a}:", "choices": ["other", "b"], "answer": "right"}, "{0}: {0}"),
    "words": ({"prompt": "{a}:", "label_words": {0: "no", 1: "no way"}}, "{0}: no"),
    "head": ({"kind": "classification", "text_column": "a"}, "{0}"),
    "generation": ({"prompt": "{a}", "answer": "b", "max_new_tokens": 4}, "{0} {0}"),
    "reward": ({"prompt": "{a}", "reward": "tests.support.reward_functions:same", "max_new_tokens": 4}, "{0}"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv"])
@pytest.mark.parametrize("kind", TASKS)
def test_short_and_odd_cells_reach_the_model(tmp_path, kind, name):
    task, expected = TASKS[kind]
    cells = ODD[:-1] if kind in ("generation", "completion") else ODD  # they need an answer
    rows = [
        {"a": cell, "b": cell, "other": "2", "right": "B", "label": number % 2} for number, cell in enumerate(cells)
    ]
    opened = load_task(load(run_file(tmp_path, rows, task, name)), TOKENIZER)
    assert opened.train_size == len(cells)
    for number, cell in enumerate(cells):
        text = TOKENIZER.decode(opened.batch([number])["input_ids"][0])
        assert text.startswith(expected.format(cell).rstrip() or " ")


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"optimizer": None, "method": "evolution", "trainable": "lora", "directions": 8}])
def test_a_reward_learns_from_prompts_of_one_token(tmp_path, keys):
    task = {
        "reward": "tests.support.reward_functions:variety",
        "max_new_tokens": 4,
        "eval": "rows.jsonl",
        "score_trained_rows": True,
    }
    run = LocalRun(load(run_file(tmp_path, [{"prompt": cell} for cell in "abcd"], task, **keys)))
    assert all(-1 <= step.loss < 0 for step in run.steps()) and run.evaluate().count == 4


def test_the_preview_refuses_what_the_run_would(tmp_path):
    rows = [{"text": "a b c", "label": "a"}]
    with pytest.raises(ConfigError, match="no column"):
        preview(run_file(tmp_path, rows, {**WORDS, "prompt": "It was"}), [])
    privacy = {"epsilon": 3, "delta": 1e-5, "key": str(tmp_path / "key")}
    with pytest.raises(DataError, match="Packed"):
        preview(run_file(tmp_path, rows, {"kind": "causal_lm"}, privacy=privacy), [])


@pytest.mark.slow
def test_eval_reads_the_forms_that_train_reads(tmp_path, capsys):
    rows = [{"question": "a good", "answer": " film"}] * 3
    task = {"train": write_rows(tmp_path / "a.jsonl", [{"prompt": "a", "completion": " film"}] * 8), "eval": None}
    run = build_run(tmp_path, task={**task, "prompt": "{prompt}", "text_column": "completion"}, max_steps=1)
    evaluate(run.name, None, True, run.output_dir, [f"task.eval={write_rows(tmp_path / 'b.csv', rows)}"])
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["count"] == 3


@pytest.mark.slow
def test_answers_shows_the_prompts_of_an_encoder_decoder(tmp_path, capsys):
    task = {"prompt": "{text}", "label_words": {"bad": "dull", "good": "warm"}}
    run = build_run(tmp_path, "t5", "classification", task=task, max_steps=1)
    show_answers(run.name, 1, run.output_dir)
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("wrong: '")]
    first_words = {json.loads(row)["text"].split()[0] for row in (tmp_path / "eval.jsonl").read_text().splitlines()}
    assert line.split()[1][1:] in first_words


@pytest.mark.slow
@pytest.mark.parametrize(("text", "share"), [("ดี มาก ok", "50%"), ("all is well", None)])
def test_texts_that_the_tokenizer_does_not_know_are_counted(tmp_path, capsys, text, share):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "all", "is", "well", "ok", "a", "b"]
    tokenizer = BertTokenizer(vocab={word: number for number, word in enumerate(words)})
    tokenizer.save_pretrained(tmp_path / "bert")
    BertConfig(vocab_size=len(words)).save_pretrained(tmp_path / "bert")
    rows = [{"text": f"{text} {label}", "label": label} for label in "abab"]
    config = load(run_file(tmp_path, rows, {"kind": "classification"}, model=str(tmp_path / "bert")))
    warnings = [warning[:3] for warning in load_task(config, tokenizer).warnings if "[UNK]" in warning]
    assert warnings == ([share] if share else [])


@pytest.mark.parametrize(
    "task", [{}, {"kind": "classification"}, {"kind": "classification", "label_column": ["a", "b"]}]
)
def test_a_column_for_each_label_is_refused_with_the_way_to_train_several(tmp_path, task):
    rows = [{"comment": f"lamp {number}", "late": number % 2, "broken": number // 2} for number in range(4)]
    with pytest.raises((ConfigError, DataError), match="as a list in one column"):
        keys = task and task | {"text_column": "comment"}
        load_task(load(run_file(tmp_path, rows, keys, "rows.csv")), TOKENIZER)
