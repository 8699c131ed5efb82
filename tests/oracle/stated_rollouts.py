"""What each entry of the table says of GRPO and distillation, as a change to TRL's input, trainer or result."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from jinja2 import TemplateError

from tests.oracle.functions import OF_TRAINER, wait, wait_in_turn
from tests.oracle.rollouts import EPISODE_TOKENS, Case, Sample, Step, Trl, Zoray
from tests.oracle.rows import message
from tests.oracle.verdict import Verdict, judge

USUAL = frozenset({"trainer_arguments", "reward_columns"})
"""The differences that every call of a reward has."""


def verdicts(case: Case, folder: Path) -> list[Verdict]:
    """Return the verdict on each episode. The advantages must be those of TRL with all differences applied."""
    ours = Zoray(case, folder)
    (_, plain), *changed = steps = list(_steps(case, folder))
    outcomes = []
    for index, sample in enumerate(ours.step.samples):
        stated = {name: lambda _, at=step.samples[index]: without_trainer(at) for name, step in changed}
        usual = () if case.teacher else USUAL
        about = case.rows[index // case.size], case.scripts[index]
        outcomes.append(
            judge(ours.config, _without_extras(sample), without_trainer(plain.samples[index]), stated, usual, about)
        )
    judge(ours.config, ours.step.advantages, steps[-1][1].advantages)
    return outcomes


def without_trainer(sample: Sample) -> Sample:
    return replace(sample, arguments={name: cell for name, cell in sample.arguments.items() if name not in OF_TRAINER})


def _without_extras(sample: Sample) -> Sample:
    """Leave out what only Zoray gives to a reward."""
    kept = {name: cell for name, cell in sample.arguments.items() if name not in ("answers", "prompt", "completion")}
    return replace(sample, arguments=kept)


def _steps(case: Case, folder: Path) -> Iterator[tuple[str, Step]]:
    """Yield TRL's step, and then its step with one more difference each."""
    trl = Trl(case, folder)
    if case.tools:
        _go_on_after_lists(trl)
    yield "", trl.step()
    if isinstance(case.rows[0]["prompt"], str) and case.task.get("chat", True):
        chats = [row | {"prompt": [message("user", row["prompt"])]} for row in case.rows]
        step = Trl(replace(case, rows=chats), folder).step()
        yield "text_prompts", replace(step, samples=list(map(_as_texts, step.samples)))
    if case.has_turns:
        _limit_turns(trl)
        yield "episode_limits", trl.step()
    if case.tools:
        _results_as_texts_in_order(trl)
        yield "tool_results", trl.step()
        if trl.trainer.chat_template:
            _own_template(trl)
            yield "own_template", trl.step()
        if trl.trainer._tokenizer.response_template["fields"]["tool_calls"]["content"] == "xml-inline":
            _unstripped_arguments(trl)
            yield "call_formats", trl.step()


def _as_texts(sample: Sample) -> Sample:
    texts = {name: sample.arguments[name][0]["content"] for name in ("prompts", "completions") if sample.arguments}
    return replace(sample, arguments=sample.arguments | texts)


def _go_on_after_lists(trl: Trl) -> None:
    """Some templates raise an error for a list, which stops TRL. Let that spoil only the one episode."""
    suffix = trl.trainer._get_tool_suffix_ids

    def tolerant(messages: list[Any]) -> list[int]:
        try:
            return suffix(messages)
        except (TemplateError, TypeError):
            assert any(isinstance(reply["content"], list) for reply in messages)
            return suffix([reply | {"content": "TRL stops."} for reply in messages])

    trl.trainer._get_tool_suffix_ids = tolerant


def _limit_turns(trl: Trl) -> None:
    """Bound each turn. After the last one, let the replies be too long: TRL then runs the calls, and ends."""
    trl.turn_tokens = trl.case.max_new_tokens
    suffix = trl.trainer._get_tool_suffix_ids

    def bounded(messages: list[Any]) -> list[int]:
        return suffix(messages) if trl.turns < trl.case.max_turns else [0] * EPISODE_TOKENS

    trl.trainer._get_tool_suffix_ids = bounded


def _results_as_texts_in_order(trl: Trl) -> None:
    trainer = trl.trainer
    suffix = trainer._get_tool_suffix_ids
    # Gemma 4 takes a result's name from its call, and TRL renders only the first call. So each is rendered alone.
    between = trainer._tokenizer.get_added_vocab().get("<|tool_response>")

    def as_texts(messages: list[Any]) -> list[int]:
        first, *others = replies = [reply | {"content": str(reply["content"])} for reply in messages]
        if between is None:
            return suffix(replies)
        return suffix([first]) + [token for reply in others for token in (between, *suffix([reply]))]

    trainer._get_tool_suffix_ids = as_texts
    trainer._standalone_tools = [wait_in_turn if tool is wait else tool for tool in trainer._standalone_tools]


def _own_template(trl: Trl) -> None:
    tokenize = trl.trainer._tokenize_prompts

    def tokenized(prompts: list[Any]) -> Any:
        with patch.object(trl.trainer, "chat_template", None):
            return tokenize(prompts)

    trl.trainer._tokenize_prompts = tokenized


def _unstripped_arguments(trl: Trl) -> None:
    """Take only the template's own line breaks from around a value."""
    tokenizer = trl.trainer._tokenizer
    tokenizer.response_template = template = deepcopy(tokenizer.response_template)
    arguments = template["fields"]["tool_calls"]["content_args"]
    arguments["tag_pattern"] = arguments["tag_pattern"].replace(r"\s*(?P<value>.*?)\s*", r"\n?(?P<value>.*?)\n?")
    del arguments["value_parser"]  # it strips
