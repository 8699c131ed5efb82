"""The advice for rows that are refused is true for those rows: who follows it gets a run that trains."""

import json
import math
import re
from itertools import product

import pytest
from transformers import AutoTokenizer

from tests.support.advice import Problem, loaded, ways_out
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.tiny_models import make_model
from zoray.errors import ConfigError, DataError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.yaml12 import parse
from zoray.step.loading.task import load_task

pytestmark = pytest.mark.slow

USER = {"role": "user", "content": "Day?"}
REPLY = {"role": "assistant", "content": "Monday"}
PAIR = {"prompt": "Day?", "chosen": "Monday", "rejected": "No"}
ALPACA = {"instruction": "Day?", "input": "", "output": "Monday"}
UNTITLED = {"context": "It is so.", "question": "Day?", "answers": {"text": ["Monday"]}}
QUESTION = UNTITLED | {"title": "Days"}
QUIZ = {"question": "Day?", "options": ["No", "Monday"], "key": "B"}
SQUAD = {"template": "squad", "max_new_tokens": 8}
CHOICE = {"prompt": "{question}", "choices": "options", "answer": "key"}
CHAT_TEMPLATE = (
    "{{ tools | default('') | tojson }}{{ documents | default('') | tojson }}"
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def with_real_tokens(kind, folder, **settings):
    tokenizer = AutoTokenizer.from_pretrained(ROOT / "tests" / "model", **settings)
    path = make_model(kind, folder, vocab_size=len(tokenizer), max_position_embeddings=130)
    tokenizer.save_pretrained(path)
    return str(path)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return with_real_tokens("llama", tmp_path_factory.mktemp("model"), chat_template=CHAT_TEMPLATE)


class User:
    """Someone with a model and a folder."""

    def __init__(self, model, folder):
        self.model = model
        self.folder = folder

    def config(self, rows, task):
        path = self.folder / f"{len(list(self.folder.iterdir()))}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows * 2))
        keys = {"model": self.model, "optimizer": "adamw", "batch_size": 2, "max_steps": 1}
        return loaded(self.folder, keys | {"task": {"train": str(path), "max_length": 128, **task}})

    def opens(self, rows, task):
        config = self.config(rows, task)
        return load_task(config, load_tokenizer(config.model_keys))

    def is_advised(self, rows, task):
        with pytest.raises((DataError, ConfigError)) as raised:
            self.opens(rows, task)
        return raised.value.advice

    def trains(self, rows, task):
        """Train a step, and return the text of the first example's labels."""
        run = LocalRun(self.config(rows, task))
        (step,) = run.steps()
        assert math.isfinite(step.loss)
        labels = run.task.batch([0])["labels"]
        return run.task.tokenizer.decode(labels[labels >= 0])


@pytest.fixture
def user(model, tmp_path):
    return User(model, tmp_path)


def followed(task, advice):
    """Return the task with the keys that the advice writes out."""
    if section := re.search(r"write task: (\{.*?\w\})\.", advice):
        return task | parse(section[1], "advice")
    return ways_out({"task": task}, Problem("", "", advice))[0]["task"]


@pytest.mark.parametrize(
    ("answers", "task"),
    [({"text": []}, {}), ({"text": []}, {"answer": "answers.text or ['']"}), ({"text": [" "]}, {}), (None, {})],
)
def test_questions_without_an_answer_are_kept(user, answers, task):
    rows = [QUESTION | {"answers": answers}, QUESTION]
    task = followed(SQUAD | task, user.is_advised(rows, SQUAD | task))
    assert user.trains(rows, task).strip() == "no answer"
    assert user.trains(rows[::-1], task).strip() == "Monday"


@pytest.mark.every(3)
@pytest.mark.parametrize(
    ("row", "task"),
    [
        (UNTITLED, {}),
        (QUESTION | {"answers": {"text": ["", "Monday"]}}, SQUAD),
        (QUESTION | {"answers": [{"text": "Monday", "answer_start": 0}]}, SQUAD),
        (QUESTION | {"answers": ["Monday"]}, SQUAD),
        (QUESTION, SQUAD | {"answer": "answers"}),
        ({"question": "Day?", "answers": ["Monday", "Mon"]}, {}),
        (QUIZ | {"options": {"label": ["A", "B"], "text": ["No", "Monday"]}}, CHOICE),
        (QUIZ | {"options": {"A": "No", "B": "Monday"}}, CHOICE),
        (QUIZ | {"options": [{"label": "A", "text": "No"}, {"label": "B", "text": "Monday"}]}, CHOICE),
        (QUIZ | {"options": "No\nMonday"}, CHOICE),
        (QUIZ | {"options": ["No", "Monday", None]}, CHOICE),
        (QUIZ, CHOICE | {"choices": ["options"]}),
        (QUIZ | {"key": 2}, CHOICE),
        (QUIZ | {"key": "(B)"}, CHOICE),
        (ALPACA | {"instruction": [USER]}, {}),
        ({"instruction": [USER], "chosen": "Monday", "rejected": "No"}, {}),
        ({"messages": [USER], "response": "Monday"}, {}),
    ],
)
def test_the_keys_that_are_advised_train_the_right_answer(user, row, task):
    assert "Monday" in user.trains([row], followed(task, user.is_advised([row], task)))


def test_several_chosen_answers_become_pairs(user):
    row = {"instruction": "Day?", "chosen": ["Monday", "Mon"], "rejected": ["No", "Later"]}
    advice = user.is_advised([row], {})
    assert "each pair" in advice and "task." not in advice
    pairs = product(row["chosen"], row["rejected"])
    assert "Monday" in user.trains([row | {"chosen": better, "rejected": worse} for better, worse in pairs], {})


@pytest.mark.parametrize(
    ("row", "task", "advised", "corrected"),
    [
        (PAIR | {"chosen": ["Monday"]}, {}, "only the answer's text", PAIR),
        (PAIR | {"chosen": []}, {}, "Fill in", PAIR),
        (PAIR | {"chosen": [REPLY, REPLY]}, {}, "each pair", PAIR | {"chosen": [REPLY]}),
        (ALPACA | {"output": ["Monday", "No"]}, {}, "chosen and rejected", PAIR),
        (ALPACA | {"output": {"day": "Monday"}}, {}, "json.dumps", ALPACA | {"output": '{"day": "Monday"}'}),
        (ALPACA | {"output": [7, 8]}, {}, "decode", ALPACA),
        ({"prompt": [USER], "output": ["Monday", "Mon"]}, {}, "a row for each", {"prompt": [USER], "output": "Monday"}),
        ({"text": ["It is", "Monday"]}, {}, "Join", {"text": "It is Monday"}),
        ({"prompt": "Day?", "response_j": "Monday", "response_k": "No"}, {}, "chosen and rejected", PAIR),
        ({"prompt": "Day?", "responses": ["Monday", "No"], "scores": [2, 1]}, {}, "each pair", PAIR),
        ({"prompt": "Day?", "chosen": "Monday"}, {}, "to completion", {"prompt": "Day?", "completion": "Monday"}),
        ({"translation": {"de": "Mo", "en": "Monday"}}, {}, "Move", {"prompt": "Mo", "completion": "Monday"}),
        ({"conversation": [{"human": "Day?", "assistant": "Monday"}]}, {}, '"role"', {"conversation": [USER, REPLY]}),
        ({"chat": {"role": ["user"], "content": ["Day?"]}}, {}, "for each message", {"chat": [USER, REPLY]}),
        ({"chat": [USER, {"from": "Ann", "value": "Monday"}]}, {}, '"from"', {"chat": [USER, REPLY]}),
        (QUIZ | {"key": -1}, CHOICE, "split with labels", QUIZ),
        (UNTITLED, SQUAD, "rename a column to title", QUESTION),
    ],
)
@pytest.mark.release
def test_the_rows_that_are_advised_train(user, row, task, advised, corrected):
    assert advised in user.is_advised([row], task)
    assert "Monday" in user.trains([corrected], task)


@pytest.mark.parametrize(
    ("column", "cell"),
    [("history", ["a", "b"]), ("history", [["a", None]]), ("history", "a"), ("tools", "a"), ("documents", "a")],
)
@pytest.mark.release
def test_the_example_of_a_cell_trains(user, column, cell):
    example = re.search(r"\[.*\]", user.is_advised([ALPACA | {column: cell}], {}))[0]
    assert "Monday" in user.trains([ALPACA | {column: json.loads(example)}], {})


@pytest.mark.parametrize("cell", [None, ["a", "b"], {"a": 1}])
def test_the_advised_prompt_reads_the_cell_of_a_pair(user, cell):
    rows = [PAIR | {"prompt": cell}, PAIR]
    expression = re.search(r"\{.*?\}", user.is_advised(rows, {}))[0]
    assert "Monday" in user.trains(rows, {"prompt": f"Say {expression}"})


def test_a_missing_answer_gets_no_advice_for_a_prompt(user):
    assert "prompt" not in user.is_advised([PAIR, PAIR | {"rejected": None}], {})


@pytest.mark.parametrize(
    ("row", "task", "value"),
    [
        ({"text": "Fine.", "label": 1}, {"template": "sst2"}, "{text} It was"),
        ({"question": "so", "passage": "So.", "answer": 1}, {"template": "boolq"}, "answer"),
        (QUIZ, {"prompt": "{question}", "choices": "options"}, "key"),
    ],
)
@pytest.mark.release
def test_a_missing_column_names_the_key_that_reads_it(user, row, task, value):
    key = re.search(r"Give task\.(\w+)", user.is_advised([row], task))[1]
    assert user.trains([row], task | {key: value})


def test_a_mask_without_a_space(tmp_path):
    user = User(with_real_tokens("roberta", tmp_path, mask_token="<mask>"), tmp_path)
    vocabulary = AutoTokenizer.from_pretrained(user.model).get_vocab()
    words = sorted(token[1:] for token in vocabulary if re.fullmatch("Ġ[a-z]{4,}", token))
    rows = [{"text": "a film", "label": label} for label in (0, 1)]
    for is_token in (False, True):
        first, second, *_ = (word for word in words if (word in vocabulary) == is_token)
        task = {"prompt": "{text}\n'It' was<mask>.", "label_words": {0: first, 1: second}}
        if is_token:
            assert user.trains(rows, task) == first
            (warning,) = (text for text in user.opens(rows, task).warnings if "space" in text)
        task = followed(task, warning.partition(";")[2] if is_token else user.is_advised(rows, task))
        assert user.trains(rows, task) == f" {first}"
        assert not any("space" in text for text in user.opens(rows, task).warnings)


def test_a_label_of_minus_one_is_removed_or_gets_a_word(user):
    rows = [{"text": "Day?", "label": label} for label in (0, 1, -1)]
    task = {"kind": "classification", "prompt": "{text}", "label_words": {0: "no", 1: "yes"}}
    advice = user.is_advised(rows, task)
    assert "remove" in advice and user.trains(rows[:2], task)
    assert "task.label_words" in advice and user.trains(rows, task | {"label_words": {0: "no", 1: "yes", -1: "so"}})


def test_braces_of_json_in_a_prompt_are_marked_as_text(user):
    task = {"kind": "causal_lm", "text_column": "output"}
    advice = user.is_advised([ALPACA], task | {"prompt": '{instruction} {"day": 1}'})
    begin, end = re.findall(r"\{%.*?%\}", advice)
    assert "Monday" in user.trains([ALPACA], task | {"prompt": "{instruction} " + begin + '{"day": 1}' + end})


@pytest.mark.parametrize("prompt", ["{messages}", "{messages[:-1]}"])
def test_a_kind_without_chats_says_so(user, prompt):
    rows = [{"messages": [USER, REPLY], "answer": "Monday"}]
    task = {"kind": "generation", "prompt": prompt, "max_new_tokens": 8}
    advice = user.is_advised(rows, task)
    assert "task.kind" in advice and prompt not in advice
    assert "Monday" in user.trains(rows, task | {"prompt": re.search(r"\{.*?\}", advice)[0]})
