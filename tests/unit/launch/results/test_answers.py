"""`zoray answers` shows what the code of the model card generates, before and after training."""

import ast
import json
import re
from contextlib import chdir
from pathlib import Path

import pytest
from typer.testing import CliRunner

from launch.cli import app
from tests.support.chat_templates import TEMPLATES
from tests.support.chats import PLAIN, assistant, user
from tests.support.paths import ROOT
from tests.support.tiny_models import make_model
from tests.support.without_ray import without_ray

pytestmark = pytest.mark.slow

PAIRS = [("what is the film", "a good one"), ("is it long", "it is short"), ("who likes it", "all of us")]


def chat(question, answer):
    turns = [("user", "hello"), ("assistant", "hi"), ("user", question), ("assistant", answer)]
    return {"messages": [{"role": role, "content": text} for role, text in turns]}


RUNS = {
    "chats": (chat, {"chat_template": PLAIN, "max_length": 128}),
    "completions": (lambda question, answer: {"prompt": question, "completion": f" {answer}"}, {}),
    "generation": (
        lambda question, answer: {"question": question, "answer": answer},
        {"kind": "generation", "prompt": "{question}", "max_new_tokens": 6},
    ),
    "preferences": (lambda question, answer: {"prompt": question, "chosen": f" {answer}", "rejected": " no"}, {}),
    "encoder-decoder": (lambda question, answer: {"prompt": question, "completion": answer}, {}),
}


def zoray(*words):
    return CliRunner().invoke(app, words, catch_exceptions=False, env={"COLUMNS": "10000"}).output


def train(folder, rows, task, model=ROOT / "tests" / "model"):
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    keys = {"model": str(model), "optimizer": "adamw", "learning_rate": 0.02, "max_steps": 4, "batch_size": 2}
    task = {"train": "rows.jsonl", "max_length": 64, **task}
    (folder / "run.yaml").write_text(json.dumps(keys | {"task": task, "replicas": 1, "run_name": "r"}))
    with without_ray():
        zoray("train", "run.yaml")


def shown(label, output):
    return [ast.literal_eval(text) for text in re.findall(rf"^ *{label}: +(.*)$", output, re.M)]


def by_the_card(folder, step, rows, most):
    zoray("export", "r", "--step", str(step), "--to", f"step-{step}")
    names = {"__name__": "card"}
    with chdir(folder / f"step-{step}"):
        exec(re.search(r"```python\n(.*?)```", Path("README.md").read_text(), re.S)[1], names)
    return [names["generate"]([names["prompt_tokens"](row)], most)[0] for row in rows]


@pytest.mark.release
@pytest.mark.parametrize("name", RUNS)
def test_completions_are_those_of_the_cards_code(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_row, task = RUNS[name]
    rows = [make_row(*pair) for pair in PAIRS]
    model = {"model": make_model("t5", tmp_path / "t5")} if name == "encoder-decoder" else {}
    train(tmp_path, rows, task | {"eval": "rows.jsonl", "score_trained_rows": True}, **model)
    output = zoray("answers", "r", "--count=2")
    if not model:  # its tokenizer knows few words
        assert shown("reference", output) == [answer for _, answer in PAIRS[:2]]
        assert [question in prompt for (question, _), prompt in zip(PAIRS, shown("prompt", output), strict=False)] == [
            True
        ] * 2
    most = task.get("max_new_tokens", 128 if name == "chats" else 64)
    before, after = (by_the_card(tmp_path, step, rows[:2], most) for step in (0, 4))
    assert (shown("before", output), shown("after", output)) == (before, after) and (model or before != after)


FIRST = [user("one"), assistant("first")]
WITH_THOUGHT = [user("one"), assistant("first", reasoning_content="so")]
CHATS = [
    ([*FIRST, user("two"), assistant("second")], "second"),
    ([*FIRST, user("word " * 80 + "two"), assistant("second")], "second"),  # max_length cuts it before its answer
    ([user("word " * 80), assistant("only")], "only"),
    ([*FIRST, user("one")], None),
    ([*WITH_THOUGHT, user("two")], None),
    ([*FIRST, user("two"), assistant("second", weight=0)], None),
    ([*WITH_THOUGHT, user("two"), assistant("second", reasoning_content="well")], "second"),
]


def references(output):
    return [next(iter(shown("reference", entry)), None) for entry in re.split(r"(?m)^prompt: ", output)[1:]]


@pytest.mark.every(3)
@pytest.mark.parametrize("template", ["hides reasoning before a user", "plain", "closes the thought in the prompt"])
def test_a_reference_answers_the_prompt_that_is_shown(template, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = TEMPLATES[template].replace("<|end|>", "{{ eos_token }}")
    train(tmp_path, [{"messages": messages} for messages, _ in CHATS], {"chat_template": text})
    last_words = [text and re.findall(r"\w+", text)[-1] for text in references(zoray("answers", "r", "--count=9"))]
    assert last_words == [answer for _, answer in CHATS]


def test_the_reference_of_a_completion_with_several_turns_is_its_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    row = {"prompt": [*FIRST, user("two")], "completion": [assistant("second"), user("three"), assistant("third")]}
    train(tmp_path, [row] * 2, {"chat_template": PLAIN, "max_length": 128})
    (reference,) = references(zoray("answers", "r", "--count=1"))
    assert reference.startswith("second") and "third" not in reference


def test_documents_are_continued_and_a_run_without_held_out_data_says_so(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = "the film is long and it is a good one for all of us"
    train(tmp_path, [{"text": text}] * 8, {})
    output = zoray("answers", "r", "--count=1")
    (prompt,), (reference,) = (shown(label, output) for label in ("prompt", "reference"))
    assert f"{prompt}{reference}".replace(" ", "") == text.replace(" ", "") and "training rows" in output
    assert shown("before", output) != shown("after", output)
