"""Tasks with a prompt: the text of each template, which choice is the most likely, and generated text."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.support.paths import MODEL
from tests.support.prompts import TOKENIZER, opened
from zoray.errors import DataError
from zoray.ledger.evaluation import Evaluation
from zoray.model.replica import Replica
from zoray.rewards import exact, overlap
from zoray.schema import RunConfig
from zoray.schema.templates import TEMPLATES
from zoray.step.loading.load import load_model

"""A small GPT-2 with a real byte-level tokenizer."""

PAIR = {"premise": "It rained.", "hypothesis": "It was wet.", "label": 1}
COPA = {"premise": "The file was closed. ", "choice1": "The user saw it.", "choice2": "I read the end.", "label": 1}
SQUAD = {"title": "Rain", "context": "It fell.", "question": " What fell? ", "answers": {"text": ["rain", "It"]}}
RECORD = {
    "passage": "Rain fell.\n@highlight\nBob was wet.",
    "query": "It was @placeholder who cried.",
    "entities": ["Ann", "Bob"],
    "answers": ["Bob"],
}

EXAMPLES: dict[str, tuple[dict[str, Any], str]] = {
    "sst2": ({"sentence": "so good ", "label": 1}, "so good It was great"),
    "trec": ({"text": "Who wrote it ?", "label": 3}, "Who wrote it ?\nThis question asks for: Human"),
    "rte": (PAIR, 'It rained.\nDoes this mean that "It was wet." is true? Yes or No?\nNo'),
    "cb": (PAIR, 'Suppose It rained. Can we infer that "It was wet."? Yes, No, or Maybe?\nNo'),
    "boolq": ({"passage": "Rain is water.", "question": "is it wet", "label": 1}, "Rain is water. Is it wet? Yes"),
    "wsc": (
        {"text": "Bob saw Ann as He fell.", "span1_text": "Bob", "span2_text": "He", "label": 1},
        'Bob saw Ann as He fell.\nIn the previous sentence, does the pronoun "he" refer to Bob? Yes or No?\nYes',
    ),
    "wic": (
        {"word": "bank", "sentence1": "The bank paid.", "sentence2": "A river.", "label": 0},
        'Does the word "bank" have the same meaning in these two sentences? Yes, No?\nThe bank paid.\nA river.\nNo',
    ),
    "multirc": (
        {"paragraph": "Bob fell.", "question": "Who fell?", "answer": "Ann", "label": 0},
        'Bob fell.\nQuestion: Who fell?\nI found this answer "Ann". Is that correct? Yes or No?\nNo',
    ),
    "copa": ({**COPA, "question": "cause"}, "The file was closed because I read the end."),
    "record": (RECORD, "Rain fell.\n- Bob was wet.\n- It was Bob who cried."),
    "squad": (SQUAD, "Title: Rain\nContext: It fell.\nQuestion: What fell?\nAnswer: rain\n"),
    "drop": (
        {"passage": "Bob ran 3 miles.", "question": "How far? ", "answers_spans": {"spans": ["3"]}},
        "Passage: Bob ran 3 miles.\nQuestion: How far?\nAnswer: 3\n",
    ),
}


def evaluate(config: RunConfig, task: Any) -> Evaluation:
    replica = Replica(load_model(config), objective=task.objective)
    return Evaluation.total(replica.evaluate(task.eval_batch(i)).summary() for i in range(task.eval_batches))


def test_every_template_has_an_example() -> None:
    assert EXAMPLES.keys() == TEMPLATES.keys()


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_text_of_each_template(tmp_path: Path, name: str) -> None:
    row, text = EXAMPLES[name]
    _, task = opened(tmp_path, [row], {"template": name})
    batch = task.batch([0])
    right = batch.get("correct", torch.ones(1)).argmax()
    tokens, labels = batch["input_ids"][right], batch["labels"][right]
    decoded = TOKENIZER.decode(tokens[batch["attention_mask"][right] == 1])
    answer = TOKENIZER.decode(labels[labels >= 0])
    if "words" in batch:  # these need the first token of the answer alone
        assert text.startswith(decoded) and " " not in text[len(decoded) :] and decoded.endswith(answer)
    else:
        assert decoded == text
        assert text.endswith(answer) and len(answer.split()) == {"copa": 4, "record": 5}.get(name, 1)


def test_braces_in_the_data_have_no_meaning(tmp_path: Path) -> None:
    _, task = opened(tmp_path, [{"sentence": "{7 * 7} {% if %} {{x}}", "label": 0}], {"template": "sst2"})
    assert TOKENIZER.decode(task.batch([0])["input_ids"][0]).startswith("{7 * 7} {% if %} {{x}} It was")


@pytest.mark.parametrize(
    ("task", "row", "words"),
    [
        ({"template": "sst2"}, {"sentence": "x", "label": 7}, ["label '7' has no word", "row 1, column label"]),
        ({"template": "sst2"}, {"text": "x", "label": 0}, ["no column 'sentence'"]),
        ({"template": "copa"}, {**COPA, "question": "why"}, ["cannot be filled in", "why", "row 1"]),
        ({"template": "copa"}, {**COPA, "question": "cause", "label": 2}, ["none of the 2 choices"]),
        ({"template": "record"}, {**RECORD, "entities": ["Ann"]}, ["not several texts"]),
        ({"template": "squad"}, {**SQUAD, "answers": {"text": []}}, ["is empty", "row 1"]),
        ({"template": "squad"}, {**SQUAD, "answers": {"texts": ["a"]}}, ["answers.text", "row 1"]),
        ({"template": "squad"}, {**SQUAD, "answers": {"text": ["a\nb"]}}, ["contains task.stop", "row 1"]),
        (
            {"template": "sst2"},
            {"sentence": "so good \ud83d", "label": 1},
            ["unpaired surrogate", "row 1, column sentence"],
        ),
        (
            {"kind": "multiple_choice", "prompt": "{q}", "choices": ["a", "b"], "answer": "label"},
            {"q": "1 + 1?", "a": "1", "b": "2", "label": "1"},
            ["text of one choice and the number of another", "label | int", "label | string"],
        ),
    ],
)
def test_data_that_do_not_fit(tmp_path: Path, task: dict[str, Any], row: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(DataError) as caught:
        opened(tmp_path, [row], task)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize("ends", ["", "\r\n", "  "])
def test_label_words_may_begin_with_the_same_tokens(tmp_path: Path, ends: str) -> None:
    """As a space and a digit do in some tokenizers."""
    rows = [{"sentence": f"so good {ends}", "label": i} for i in (1, 5)]
    words = {"1": "x1", "5": "x5"}
    task = {"kind": "classification", "prompt": "{sentence}", "label_words": words}
    _, task = opened(tmp_path, rows, task)
    batch = task.batch([0, 1])
    assert [TOKENIZER.decode(word) for word in batch["words"][0]] == ["1", "5"]
    learned = batch["labels"][batch["labels"] != -100]
    assert [TOKENIZER.decode(token) for token in learned] == ["1", "5"]


@pytest.mark.parametrize("added", ["goodness", "good It was x"])
def test_label_words_are_tokenized_once_and_not_after_each_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, added: str
) -> None:
    """If a token has parts of several words, they are: the text may then change the tokens of a label word."""
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.add_tokens([added])
    call, counts = type(tokenizer).__call__, []

    def counted(self: Any, texts: Any, **options: Any) -> Any:
        counts.append(len(texts))
        return call(self, texts, **options)

    monkeypatch.setattr(type(tokenizer), "__call__", counted)
    monkeypatch.setattr("zoray.data.tokens._plain_backend", lambda _: None)  # all texts go through that call
    rows = [{"sentence": f"{i} is {word}", "label": 0} for i in range(9) for word in ("good", "dull")]
    words = ["x", "x1"]
    _, task = opened(tmp_path, rows, {"template": "sst2", "label_words": dict(enumerate(words))}, tokenizer)
    assert max(counts) == (len(rows) if added == "goodness" else len(rows) * len(words))
    batch = task.batch(range(len(rows)))
    sequences = [ids[mask == 1].tolist() for ids, mask in zip(batch["input_ids"], batch["attention_mask"], strict=True)]
    assert sequences == [tokenizer(f"{row['sentence']} It was {word}")["input_ids"] for row in rows for word in words]


def likelihoods(text: str, answers: list[str]) -> torch.Tensor:
    """Mean log-likelihood of each answer after a text, by transformers alone, a row at a time."""
    model = AutoModelForCausalLM.from_pretrained(MODEL).float()
    start = len(TOKENIZER(text)["input_ids"])
    scores = []
    for answer in answers:
        ids = torch.tensor([TOKENIZER(text + answer)["input_ids"]])
        with torch.no_grad():
            logs = model(ids).logits[0, :-1].double().log_softmax(-1)
        scores.append(logs.gather(1, ids[0, 1:, None])[start - 1 :].mean())
    return torch.stack(scores)


@pytest.mark.slow
@pytest.mark.parametrize("words", [["x", "x1"], ["of", "the"]], ids=["tokens", "token"])
def test_the_most_likely_label_word_counts(tmp_path: Path, words: list[str]) -> None:
    rows = [{"sentence": text, "label": i % 2} for i, text in enumerate(["an error", "the best", "the number", "dull"])]
    label_words = {str(i): word for i, word in enumerate(words)}
    config, task = opened(tmp_path, rows, {"template": "sst2", "label_words": label_words})
    assert len(task.batch([0])["labels"]) == (1 if words == ["of", "the"] else 2), "one row is enough for one token"
    scores = [likelihoods(f"{row['sentence']} It was", [f" {word}" for word in words]) for row in rows]
    losses = [float(row_scores.logsumexp(0) - row_scores[i % 2]) for i, row_scores in enumerate(scores)]
    result = evaluate(config, task)
    assert result.correct == sum(int(row_scores.argmax()) == i % 2 for i, row_scores in enumerate(scores))
    assert result.loss == pytest.approx(sum(losses) / 4, rel=1e-4)


def test_a_long_prompt_is_cut_alike_for_short_and_long_label_words(tmp_path: Path) -> None:
    rows = [{"sentence": "an error " * 50, "label": 0}, {"sentence": "dull", "label": 1}]
    words = {"label_words": {"0": "terrible", "1": "the"}, "max_length": 24}
    _, task = opened(tmp_path, rows, {"template": "sst2", **words})
    batch = task.batch([0, 1])
    assert batch["words"].tolist() == [[TOKENIZER(f" {word}")["input_ids"][0] for word in ("terrible", "the")]] * 2


def test_a_choice_is_measured_among_all_and_learned_alone(tmp_path: Path) -> None:
    rows = [RECORD, {**RECORD, "entities": ["Bob", "Ann", "rain"], "answers": ["Ann", "rain"]}]
    config, task = opened(tmp_path, rows, {"template": "record"})
    assert task.eval_batch(0)["candidate"].tolist() == [0, 1, 0, 1, 2]
    assert task.eval_batch(0)["correct"].tolist() == [0, 1, 0, 1, 1]
    assert [TOKENIZER.decode(row[row >= 0]) for row in task.batch([1, 0])["labels"]] == [
        " It was Ann who cried.",
        " It was Bob who cried.",
    ]
    scores = [
        likelihoods("Rain fell.\n- Bob was wet.\n-", [f" It was {name} who cried." for name in row["entities"]])
        for row in rows
    ]
    assert evaluate(config, task).correct == int(scores[0].argmax() == 1) + int(scores[1].argmax() > 0)


def generated(row: dict[str, Any]) -> str:
    """What the model generates after a row's prompt, by transformers alone: no padding, no cache, a token at a time."""
    model = AutoModelForCausalLM.from_pretrained(MODEL).float()
    ids = TOKENIZER(f"{row['text']}")["input_ids"]
    start = len(ids)
    for _ in range(6):
        with torch.no_grad():
            ids.append(int(model(torch.tensor([ids])).logits[0, -1].argmax()))
    return str(TOKENIZER.decode(ids[start:], skip_special_tokens=True)).split("###")[0].strip()


@pytest.mark.slow
def test_generated_text_is_compared_with_all_answers(tmp_path: Path) -> None:
    texts = ["Return the", "If the argument is not a string, raise", "The number of bytes that were"]
    answers = [generated({"text": text}) for text in texts]
    assert len(set(answers)) == 3 and all(answers)
    rows = [{"text": text, "answer": ["never", right]} for text, right in zip(texts, [*answers[:2], "x"], strict=True)]
    task = {"kind": "generation", "prompt": "{text}", "stop": "###", "max_new_tokens": 6}
    config, loaded = opened(tmp_path, rows, task)
    assert "prompt_ids" not in loaded.batch([0]), "the loss needs no text"
    result = evaluate(config, loaded)
    assert (result.correct, result.count) == (2, 3) and 2 <= result.score_sum < 3
    _, other = opened(tmp_path, [{**row, "answer": ["never"]} for row in rows], task)
    assert other.digest != loaded.digest


@pytest.mark.parametrize(
    ("text", "answers", "score", "same"),
    [
        ("a list of names", ["a list of names", "list"], 1.0, True),
        ("The LIST!", ["list"], 1.0, True),
        ("list of all names", ["list of names"], 6 / 7, False),
        ("names list", ["list names"], 1.0, False),
        ("list list", ["list"], 2 / 3, False),
        ("", ["list"], 0.0, False),
        ("nothing", ["list", "nothing at all"], 1 / 2, False),
    ],
)
def test_f1_and_exact_match(text: str, answers: list[str], score: float, same: bool) -> None:
    assert overlap([text], [answers]) == [pytest.approx(score)]
    assert exact([text], [answers]) == [same]
