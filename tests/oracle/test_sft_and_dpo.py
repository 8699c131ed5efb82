"""Zoray's batches for SFT and DPO are TRL's, token by token and label by label, but for the table of differences."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.oracle import rows as formats
from tests.oracle.models import FAMILIES
from tests.oracle.rows import Row, message
from tests.oracle.sides import SOURCES, Tokens, of_trl, of_zoray, packed_by_zoray, tokenizer_of
from tests.oracle.stated import FixedDate, Stated, joined, turns_of, with_rest
from tests.oracle.verdict import Unexplained, Verdict, drawn, judge, require_mostly_equal
from zoray.errors import ZorayError

pytestmark = pytest.mark.slow

ROWS = int(os.environ.get("ZORAY_ORACLE_ROWS", "18"))
"""Number of rows for each format and template."""

MAX_LENGTH = 1024

CHATS = {
    "messages": formats.chats,
    "sharegpt": formats.sharegpt,
    "completions": formats.chat_completions,
    "explicit": partial(formats.chat_preferences, explicit=True),
    "implicit": partial(formats.chat_preferences, explicit=False),
}
TEXTS = {
    "completions": formats.text_completions,
    "explicit": partial(formats.text_preferences, explicit=True),
    "implicit": partial(formats.text_preferences, explicit=False),
}

USUAL = {
    "qwen3": {"thinking_by_data"},
    "qwen3_5_think": {"thinking_by_data"},
    "glm4moe": {"thinking_by_data"},
    "deepseek_r1_distill": {"as_generated"},
}
"""The differences that most chats of a template have, besides those of every template."""


class Comparison:
    """Gives rows to both sides, for one family of models."""

    def __init__(self, name: str, model: Path, folder: Path, source: str = "jsonl") -> None:
        self.stated = Stated(FAMILIES[name], tokenizer_of(model), MAX_LENGTH)
        self.ours = partial(of_zoray, model, source=source, folder=folder, max_length=MAX_LENGTH)
        self.theirs = partial(of_trl, model, folder=folder)

    def verdicts(self, rows: list[Row]) -> list[Verdict]:
        config, results = self.ours(rows)
        verdicts = [Verdict(refusal=result) for result in results if isinstance(result, ZorayError)]
        taken = [(row, ours) for row, ours in zip(rows, results, strict=True) if isinstance(ours, list)]
        restated = [self.stated.restated(row) for row, _ in taken]
        plain = [row for row, _ in restated]
        if isinstance(next(iter(plain[0].values())), str):
            cases = self._texts(plain)
        else:
            cases = self._preferences(plain) if "chosen" in plain[0] else self._chats(plain)
        for (row, ours), (_, names), (theirs, stated, more) in zip(taken, restated, cases, strict=True):
            stated["long_rows"] = partial(self.stated.long_rows, together="chosen" in row)
            verdicts.append(judge(config, ours, theirs, stated, names | more, about=row))
        return verdicts

    def _texts(self, rows):
        for row, theirs in zip(rows, self.theirs(rows), strict=True):
            stated = {"special_tokens_once": self.stated.one_eos}
            if "prompt" not in row:
                stated["shared_words"] = partial(self.stated.shared_words, row=row)
            elif "completion" in row:
                stated["prompt_tokens"] = partial(self.stated.prompt_tokens, row=row)
            yield theirs, stated, set()

    def _preferences(self, rows):
        switched = []
        prompts = []
        for row in rows:
            prompt = {"prompt": row["chosen"][:-1]} | row
            (*_, (_, replies)) = turns_of({**prompt, "completion": row["chosen"][-1:]})
            switch = self.stated.thinking_by_data(prompt, [*replies, row["rejected"][-1]])
            switched.append(row | {"chat_template_kwargs": switch["chat_template_kwargs"]})
            prompts.append(self.stated.prompt_text(switch))
        for given, row, prompt, theirs in zip(rows, switched, prompts, self.theirs(switched), strict=True):
            replies = [row["chosen"][-1], row["rejected"][-1]]
            stated = {
                "as_generated": lambda pair, prompt=prompt: [self.stated.as_generated(one, prompt) for one in pair],
                "end_of_turn": lambda pair, replies=replies: list(map(self.stated.end_of_turn, pair, replies)),
            }
            yield theirs, stated, set() if row == given else {"thinking_by_data"}

    def _chats(self, rows):
        """Zoray trains each turn of the assistant as TRL trains the completion of the messages before it."""
        given = [turns_of(row) for row in rows]
        empty = {"chat_template_kwargs": {}}
        switched = [[self.stated.thinking_by_data(empty | turn, replies) for turn, replies in turns] for turns in given]
        of_turns = iter(self.theirs([turn for turns in switched for turn in turns]))
        last = [{"chat_template_kwargs": turns[-1]["chat_template_kwargs"]} for turns in switched]
        wholes = self.theirs([row | switch for row, switch in zip(rows, last, strict=True)])
        for row, turns, originals, whole in zip(rows, switched, given, wholes, strict=True):
            theirs = [next(of_turns)[0] for _ in turns]
            is_switched = turns != [empty | turn for turn, _ in originals]
            is_answered = "messages" not in row or row["messages"][-1]["role"] == "assistant"
            yield *self._turns(whole, turns, theirs, is_answered), {"thinking_by_data"} if is_switched else set()

    def _turns(self, whole: list[Tokens], turns: list[Row], theirs: list[Tokens], is_answered: bool):
        prompts = map(self.stated.prompt_text, turns)
        generated = list(map(self.stated.as_generated, theirs, prompts))
        replies = [turn["completion"][0] for turn in turns]
        ended = joined(list(map(self.stated.end_of_turn, generated, replies)))

        is_history = len(ended) == 1 and generated == theirs
        stated = {
            "assistant_turns": lambda given: given if whole == theirs else joined(theirs),
            "as_generated": lambda given: given if is_history else joined(generated),
            "end_of_turn": lambda given: [
                *ended[:-1],
                with_rest(ended[-1], generated[-1] if is_answered else whole[0]),
            ],
        }
        return whole, stated


@pytest.mark.matrix
@pytest.mark.parametrize("form", CHATS)
@pytest.mark.parametrize("family", FAMILIES)
def test_chats(model_of, tmp_path, family, form):
    source = SOURCES[(list(FAMILIES).index(family) + list(CHATS).index(form)) % len(SOURCES)]
    rows = drawn(CHATS[form](FAMILIES[family]), ROWS)
    verdicts = Comparison(family, model_of(family), tmp_path, source).verdicts(rows)
    require_mostly_equal(verdicts, {"assistant_turns", "end_of_turn", *USUAL.get(family, ())})


@pytest.mark.every(3)
@pytest.mark.parametrize("form", TEXTS)
@pytest.mark.parametrize(("family", "source"), [("qwen2_5", "jsonl"), ("llama3_2", "dataset")])
def test_texts(model_of, tmp_path, family, source, form):
    rows = drawn(TEXTS[form](FAMILIES[family]), 4 * ROWS)
    require_mostly_equal(Comparison(family, model_of(family), tmp_path, source).verdicts(rows), {"shared_words"})


@pytest.mark.parametrize(("family", "source"), [("qwen2_5", "list"), ("llama3_2", "parquet")])
def test_documents(model_of, tmp_path, family, source):
    model = model_of(family)
    stated = Stated(FAMILIES[family], tokenizer_of(model), 64)
    rows = drawn(formats.documents(FAMILIES[family]), 4 * ROWS)
    config, ours = packed_by_zoray(model, rows, source, tmp_path, 64)
    restated, names = zip(*map(stated.restated, rows), strict=True)
    theirs = [tokens for (tokens,) in of_trl(model, restated, tmp_path)]
    changes = {"special_tokens_once": stated.one_eos, "packed_documents": stated.packed_documents}
    assert "packed_documents" in judge(config, ours, theirs, changes, set().union(*names)).differences


def test_a_completion_continues_the_assistants_message(model_of, tmp_path):
    comparison = Comparison("llama3_2", model_of("llama3_2"), tmp_path)
    question = message("user", "Name a fruit.")
    row = {"prompt": [question, message("assistant", "It is")], "completion": [message("assistant", " a pear.")]}
    config, (ours,) = comparison.ours([row])
    (theirs,) = comparison.theirs([{"prompt": [question], "completion": [message("assistant", "It is a pear.")]}])
    begun = len(theirs[0].tokenizer("It is", add_special_tokens=False)["input_ids"])
    stated = {"continued_turn": lambda given: [given[0].trained_from(given[0].start + begun)]}
    assert judge(config, ours, theirs, stated).differences == {"continued_turn"}


def test_only_the_date_differs_on_another_day(model_of, tmp_path, monkeypatch):
    comparison = Comparison("llama3_2", model_of("llama3_2"), tmp_path)
    rows = [{"prompt": [message("user", "What day is it?")], "completion": [message("assistant", "Friday.")]}]
    (on_that_day,) = comparison.theirs(rows)
    monkeypatch.setattr(FixedDate, "now", classmethod(lambda cls: cls(2031, 3, 4)))
    config, (ours,) = comparison.ours(rows)
    verdict = judge(config, ours, comparison.theirs(rows)[0], {"fixed_date": lambda _: on_that_day})
    assert verdict.differences == {"fixed_date"}


def test_long_rows_are_cut_as_by_trl_if_their_prompt_is_short(model_of, tmp_path):
    comparison = Comparison("qwen2_5", model_of("qwen2_5"), tmp_path)
    rows = [{"prompt": "Count:", "chosen": " 1" * MAX_LENGTH * 2, "rejected": " no"}]
    config, (ours,) = comparison.ours(rows)
    assert judge(config, ours, comparison.theirs(rows, max_length=MAX_LENGTH)[0]) == Verdict()


def _late_start(cut_to):
    return lambda example, *rest: cut_to({**example, "start": [start + 1 for start in example["start"]]}, *rest)


def _no_system_prompt(make_chat):
    return lambda turns, *rest: make_chat([turn for turn in turns if turn.message["role"] != "system"], *rest)


def _no_tools(make_chat):
    return lambda *arguments: replace(make_chat(*arguments), options={})


@pytest.mark.parametrize(
    ("target", "fault", "form"),
    [
        ("tokens.cut_to", _late_start, "messages"),
        ("chat.messages._make_chat", _no_system_prompt, "implicit"),
        ("chat.messages._make_chat", _no_tools, "completions"),
    ],
)
def test_a_planted_fault_is_noticed(model_of, tmp_path, monkeypatch, target, fault, form):
    name = f"zoray.data.{target}"
    monkeypatch.setattr(name, fault(resolve_name(name)))
    with pytest.raises(Unexplained):
        Comparison("qwen2_5", model_of("qwen2_5"), tmp_path).verdicts(drawn(CHATS[form](FAMILIES["qwen2_5"]), ROWS))


def test_a_difference_that_the_table_lacks_is_noticed(model_of, tmp_path, monkeypatch):
    monkeypatch.setattr("zoray.run_file.differences.DIFFERENCES", ())
    rows = [{"messages": [message("user", "Name a fruit."), message("assistant", "A pear.")]}]
    with pytest.raises(Unexplained, match="assistant_turns"):
        Comparison("qwen2_5", model_of("qwen2_5"), tmp_path).verdicts(rows)


def test_refusals_do_not_pass_for_agreement():
    with pytest.raises(AssertionError):
        require_mostly_equal([Verdict(), Verdict(refusal=ZorayError("No."))])
