"""Held-out rows: splitting them off by `task.eval_share`, and noticing those that are trained on too."""

import csv
import json
import random
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from launch.cli import app
from launch.policy.uploads import local_matches
from tests.support.paths import ROOT
from tests.support.without_ray import without_ray
from zoray.data.source import find_files
from zoray.errors import ConfigError, DataError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema.fixed import fixed_keys
from zoray.step.loading.task import load_task

ROWS = [{"text": f"the film number {number}", "label": number % 2} for number in range(200)]
FIRST_HELD_OUT = {"row": [3, 6, 16, 19, 21], "prompt": [4, 10, 11, 26, 34]}
"""At a share of 0.2, by `task.split_by`. Stored runs depend on this choice."""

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


@pytest.mark.slow
@pytest.mark.parametrize("split_by", FIRST_HELD_OUT)
def test_a_rows_content_decides_its_side_in_any_format_and_order(split_by):
    training, held_out = sides(opened(LABELS | {"train": saved(ROWS * 2), "eval_share": 0.2, "split_by": split_by}))
    assert len(training) + len(held_out) == 400 and not set(training) & set(held_out)
    assert sorted(int(text.split()[-1]) for text in set(held_out))[:5] == FIRST_HELD_OUT[split_by]
    assert 50 < len(held_out) < 110
    shuffled = [{"label": row["label"], "id": "x", "text": row["text"]} for row in random.Random(0).sample(ROWS, 200)]
    _, again = sides(opened(LABELS | {"train": saved(shuffled, "train.csv"), "eval_share": 0.2, "split_by": split_by}))
    assert set(again) == set(held_out)


def chat(*texts):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


def pair(question, answer):
    return {"chosen": f"{question} {answer}", "rejected": f"{question} It is no list."}


ANSWERS = ["It is a list.", "It is not a dict.", "A file."]
CHATS = {"chat_template": "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"}
CHATS["chat_template"] += "{{ 'assistant:' if add_generation_prompt }}"
REWARD = {"kind": "reward", "reward": "zoray.rewards:exact", "max_new_tokens": 4}
PAIRS = {"kind": "multiple_choice", "choices": ["chosen", "rejected"], "answer": "chosen"}

KINDS = {
    "references": ({}, lambda q, a: {"prompt": q, "completion": f" {a}"}),
    "alpaca": (CHATS, lambda q, a: {"Instruction": "Do it.", "Input": q, "Output": a}),
    "expression": ({"kind": "generation", "prompt": "{x.q}", "answer": "x.a"}, lambda q, a: {"x": {"q": q, "a": a}}),
    "labels": (LABELS, lambda q, a: {"text": q, "label": len(a) % 3}),
    "words": (WORDS | {"examples": 0}, lambda q, a: {"text": q, "label": int(a == ANSWERS[0])}),
    "pairs": ({}, lambda q, a: {"prompt": q, "chosen": f" {a}", "rejected": " No."}),
    "marked pairs": (PAIRS | {"prompt": None}, lambda q, a: pair(f"Human: {q}\n\nAssistant:", a)),
    "plain pairs": (PAIRS | {"prompt": None}, pair),
    "pairs of chats": (CHATS, lambda q, a: {"chosen": chat(q, a), "rejected": chat(q, "No.")}),
    "chats": (CHATS, lambda q, a: {"messages": chat(q, a)}),
    "chats as text": (CHATS, lambda q, a: {"messages": json.dumps(chat(q, a))}),
    "branching chats": (CHATS, lambda q, a: {"messages": chat(q, a, f"Why {len(a)}?", a)}),
    "greetings": (CHATS, lambda q, a: {"messages": chat("Hi!" if "1" in q else "Hello", "Hi.", q, a)}),
    "one opening": (CHATS, lambda q, a: {"messages": chat("Can you help me?", "Yes.", q, a)}),
    "system column": (CHATS, lambda q, a: {"system": q, "messages": chat("Do as I say.", a)}),
    "rewards": (REWARD, lambda q, a: {"prompt": q, "answer": a}),
    "rewards of chats": (REWARD | CHATS | {"prompt": "{m[:-1]}"}, lambda q, a: {"m": chat(q, a), "answer": a}),
}
"""The keys of a task, and the row for a question and its answer."""


def rows_of(kind, items, answers=ANSWERS):
    return [KINDS[kind][1](f"Describe item {item} now.", answer) for item in items for answer in answers]


def items_by_side(task):
    """Return the numbers of the items that the training examples ask for, and those of the held-out ones."""
    texts = ([task.tokenizer.decode(row) for row in side.each("tokens")] for side in (task._train, task._held_out))
    return [[int(re.findall(r"item (\d+)", text)[-1]) for text in side] for side in texts]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_rows_with_one_prompt_land_on_one_side(kind):
    keys = KINDS[kind][0] | {"train": saved(rows_of(kind, range(60))), "eval_share": 0.25}
    task = opened(keys)
    training, held_out = items_by_side(task)
    assert not set(training) & set(held_out) and len(training + held_out) == 180 and 15 <= len(held_out) <= 75
    assert task.eval_size == len(held_out)
    assert load(written(keys, max_steps=None, num_train_epochs=1)).expected_examples == len(training)


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"plain pairs", "marked pairs"}))
def test_an_eval_file_with_other_answers_to_trained_prompts_loses_those_rows(kind):
    train = saved(rows_of(kind, range(30), ANSWERS[:2] if kind in ("labels", "words") else ANSWERS[:1]))
    held_out = saved(rows_of(kind, [3, 40, 7, 41, 42], ANSWERS[2:]), "eval.jsonl")
    task = opened(KINDS[kind][0] | {"train": train, "eval": held_out})
    assert task.eval_size == len(task._held_out) - 2 and "1, 3" in task.warnings[-1]
    assert task.warnings[-1] in zoray("preview", "run.yaml")


@pytest.mark.slow
def test_a_prompt_has_one_side_in_files_of_all_forms_and_in_all_parts(monkeypatch):
    monkeypatch.setattr("zoray.data.parallel._CHUNK_ROWS", 4)
    alpaca = [{"instruction": "describe  item", "input": f"{item} now.", "output": "No."} for item in range(60)]
    files = [saved(rows_of(kind, range(60)), f"{kind}.jsonl") for kind in ("references", "chats")]
    files.append(saved(alpaca, "alpaca.csv"))
    task = opened(CHATS | {"train": files, "eval_share": 0.25})
    texts = ([task.tokenizer.decode(row) for row in side.each("tokens")] for side in (task._train, task._held_out))
    training, held_out = ([re.search(r"item\s+(\d+)", text)[1] for text in side] for side in texts)
    assert not set(training) & set(held_out) and len(held_out) == 7 * len(set(held_out))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["references", "rewards"])
def test_rows_that_all_have_one_prompt_are_split_by_rows(kind):
    rows = rows_of(kind, [1], [f"Number {number}." for number in range(100)])
    task = opened(KINDS[kind][0] | {"train": saved(rows), "eval_share": 0.2})
    assert 10 < task.eval_size < 30 and task.train_size + task.eval_size == 100
    (told,) = (warning for warning in task.warnings if "one prompt" in warning)
    assert told in zoray("preview", "run.yaml")


def test_a_prompt_that_takes_most_rows_to_the_held_out_side_is_reported():
    held_out = ROWS[FIRST_HELD_OUT["prompt"][0]]
    task = opened(LABELS | {"train": saved(ROWS + [held_out] * 300), "eval_share": 0.2}, max_eval_samples=500)
    assert any(f"{task.eval_size} of 500 rows" in warning for warning in task.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("small", [{"instruction": "Who are you?", "output": "A model."}, {"text": "Some words."}])
@pytest.mark.parametrize("share", [0.05, 0.95])
def test_all_files_count_together_for_a_side(small, share):
    files = [saved([small], "small.jsonl"), saved(rows_of("references", range(100)))]
    forms = [{"prompt": "{instruction}", "text_column": "output"}, {"prompt": None, "text_column": "text"}]
    keys = {"kind": "causal_lm", "prompt": "{prompt}", "text_column": "completion", "other_forms": forms}
    keys |= {"train": files, "eval_share": share}
    task = opened(keys, max_steps=None, num_train_epochs=1, max_eval_samples=500)
    assert task.train_size + task.eval_size == 301 and min(task.train_size, task.eval_size) > 1
    assert "row is held out" in zoray("preview", "run.yaml") and "item" in zoray("preview", "run.yaml", "--json")
    with pytest.raises(DataError, match="row is held out"):
        opened(keys | {"eval_share": 1e-6 if share < 0.5 else 1 - 1e-6})


def test_a_prompt_counts_however_much_of_it_is_cut():
    def row(item, answer):
        return {"prompt": f"{'Read this text. ' * 20}Describe item {item}.", "completion": answer}

    train = saved([row(item, " A list.") for item in range(5)])
    held_out = saved([row(item, " It is not a dict of files.") for item in (1, 9)], "eval.jsonl")
    assert opened({"train": train, "eval": held_out, "max_length": 32}).eval_size == 1


def test_a_stored_run_keeps_its_split_by_rows_and_is_told_of_the_overlap():
    task = opened(
        {
            "train": saved(rows_of("references", range(60))),
            "eval_share": 0.25,
            "score_trained_rows": True,
            "split_by": "row",
        }
    )
    training, held_out = items_by_side(task)
    assert task.count_also_trained() == sum(item in training for item in held_out) > 0


def test_few_shot_examples_and_epochs_come_from_the_training_side():
    task = WORDS | {"train": saved(ROWS), "eval_share": 0.8}
    training, held_out = sides(opened(task))
    *examples, _ = training[0].split("\n\n")
    asked = {text.split("\n\n")[-1].partition(":")[0] for text in held_out}
    assert examples and not asked & {example.partition(":")[0].strip() for example in examples}
    assert load(written(task, max_steps=None, num_train_epochs=1)).expected_examples == len(training)


def test_the_share_is_fixed_for_a_run():
    task = LABELS | {"train": saved(ROWS)}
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


@pytest.mark.slow
def test_held_out_examples_that_are_trained_on_leave_the_scores_and_are_named():
    held_out = [{"text": "new", "label": 0}, ROWS[7], {"text": "newer", "label": 1}, ROWS[199]]
    keys = LABELS | {"train": saved(ROWS), "eval": saved(held_out, "eval.jsonl")}
    scored = opened(keys | {"score_trained_rows": True})
    assert (scored.eval_size, scored.count_also_trained()) == (4, 2)
    assert sorted(sides(opened(keys, max_eval_samples=2))[1]) == ["new", "newer"]
    task = opened(keys)
    assert (task.eval_size, task.count_also_trained()) == (2, 0)
    assert "2 of 4" in task.warnings[-1] and "2, 4" in task.warnings[-1]
    assert task.warnings[-1] in zoray("preview", "run.yaml")
    assert opened(keys | {"eval": saved(held_out[::2], "eval.jsonl")}).eval_size == 2
    assert "also among" not in zoray("preview", "run.yaml")


def test_a_replica_that_joins_does_not_compare_large_data(monkeypatch):
    monkeypatch.setattr("zoray.data.base._QUICKLY_COMPARED", 100)
    keys = LABELS | {"train": saved(ROWS[2:]), "eval": saved(ROWS[:5], "eval.jsonl")}
    first = opened(keys)
    monkeypatch.setattr("zoray.data.base.also_trained", None)
    assert sides(opened(keys))[1] == sides(first)[1] == [row["text"] for row in ROWS[:2]]


def test_held_out_rows_that_are_all_trained_on_are_refused():
    with pytest.raises(DataError) as refusal:
        opened(LABELS | {"train": saved(ROWS), "eval": saved(ROWS[:3], "eval.jsonl")})
    assert refusal.value.where == "task.eval"
    assert isinstance(CliRunner().invoke(app, ["preview", "run.yaml"]).exception, DataError)


def test_private_rows_do_not_decide_what_is_scored():
    keys = LABELS | {"train": saved(ROWS[2:]), "eval": saved(ROWS[:5], "eval.jsonl"), "labels": ["a", "b"]}
    config = load(written(keys, privacy={"epsilon": 8, "public_eval": True}))
    assert load_task(config, load_tokenizer(config.model_keys), for_training=False).eval_size == 5


@pytest.mark.slow
def test_the_summary_the_card_and_an_evaluation_say_so(tmp_path):
    held_out = [*rows_of("references", range(3), ANSWERS[1:2]), *rows_of("references", [99], ANSWERS[:1])]
    train = saved(rows_of("references", range(50), ANSWERS[:1]))
    run_file = written({"train": train, "eval": saved(held_out, "e.jsonl"), "score_trained_rows": True})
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
