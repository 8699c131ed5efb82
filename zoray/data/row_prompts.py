"""What a row asks, as a text that depends neither on its answer, nor on its columns' names, nor on the model.

`task.eval_share` splits by these texts, so stored runs depend on them.
"""

from __future__ import annotations

import re
import unicodedata
from os.path import commonprefix
from typing import Any, NamedTuple

from zoray.data.cells import as_texts
from zoray.data.chat.messages import SYSTEM_COLUMNS, is_chat, parsed_chat, prompt_chat
from zoray.data.source import Cells, find_column
from zoray.errors import DataError
from zoray.schema.prompt import evaluate, render, sole_expression
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.supervised import CausalLMTask, ClassificationTask, MultipleChoiceTask

_ANSWER_HEADER = re.compile(
    r"\b(?:Assistant|ASSISTANT):|### ?(?:Response|Answer|Output):|\[/INST\]|<start_of_turn>model"
    r"|<\|\w+\|>assistant|<\|[Aa]ssistant\|>"
)
_SENTENCES = re.compile(r".*(?:[.?!:](?=\s|\Z)|[\n\u3002\uff1f\uff01\uff1a])", re.DOTALL)

_Message = tuple[str, str]
"""A role and its text."""


class Prompt(NamedTuple):
    """A row's prompt, whatever its letter case and spacing.

    Attributes:
        opening: Of a chat, the part up to the first question. All its turns are trained, so that is what must be new.
        whole: All that comes before the last answer.
    """

    opening: str
    whole: str


def prompt_of(cells: Cells, task: TaskSection) -> Prompt | None:
    """Return a row's prompt. A document has none, nor has a row that its encoder will refuse."""
    try:
        messages = _messages(cells, task)
    except DataError:
        return None
    if messages is None:
        return None
    opening = []
    for role, text in messages:
        if role != "assistant":
            opening.append(text)
        if role == "user" and not _is_greeting(text):
            break
    first = _normalized(opening)
    return Prompt(first, first if len(opening) == len(messages) else _normalized([text for _, text in messages]))


def _messages(cells: Cells, task: TaskSection) -> list[_Message] | None:
    if isinstance(task, ClassificationTask):
        return [("user", " ".join(str(cells[name]) for name in (task.text_column, task.text_pair_column) if name))]
    template = getattr(task, "prompt", None)
    if isinstance(template, str):
        prompt = _filled(template, cells, task)
        if is_chat(prompt) or (prompt and getattr(task, "chat", False)):
            return _of_chat(prompt, cells, task)
        return [("user", prompt)]
    if isinstance(task, CausalLMTask) and is_chat(cells[task.text_column]):
        return _of_chat(cells[task.text_column], cells, task)
    return _of_choices(cells, task) if isinstance(task, MultipleChoiceTask) else None


def _filled(template: str, cells: Cells, task: TaskSection) -> Any:
    """Return the text of a prompt, or the messages that it names."""
    cells = cells | {name: cells.get(find_column(cells, name) or name) for name in task.optional_columns - set(cells)}
    if expression := sole_expression(template):
        column = expression.removesuffix("[:-1]")
        value = cells[column] if column in cells else evaluate(expression, cells, "")
        if is_chat(value):
            return value
    return render(template, cells, "")


def _of_chat(chat: Any, cells: Cells, task: TaskSection) -> list[_Message]:
    """Return the messages before the last answer, with those that other columns add."""
    names = cells.keys() - {*task.columns, *task.optional_columns} if hasattr(task, "chat") else ()
    added = {name: cells[name] for name in sorted(names) if name.lower() in (*SYSTEM_COLUMNS, "history")}
    if not (isinstance(chat, list | dict) or task.has_targets or is_chat(chat)):
        added.pop("history", None)  # beside a text, it is the reward function's
    messages = prompt_chat(parsed_chat(chat, "") if is_chat(chat) else chat, added, "").messages
    while messages and messages[-1]["role"] == "assistant":
        messages.pop()
    return [(message["role"], message["content"]) for message in messages]


def _of_choices(cells: Cells, task: MultipleChoiceTask) -> list[_Message] | None:
    """Return what all choices begin with, without the first words that their answers happen to share."""
    if isinstance(task.choices, str):
        choices = as_texts(evaluate(task.choices, cells, ""))
    else:
        choices = [evaluate(expression, cells, "") for expression in task.choices]
    if not isinstance(choices, list) or not choices:
        return None
    if is_chat(choices[0]):
        return _of_chat(choices[0], cells, task)
    shared = commonprefix([str(choice) for choice in choices])  # noqa: RUF071 (no paths)
    *turns, _ = _ANSWER_HEADER.split(shared)
    if turns:
        return [("user", turn) for turn in turns]
    if sentences := _SENTENCES.match(shared):
        return [("user", sentences[0])]
    words = shared.rpartition(" ")[0]
    return None if _is_greeting(words) else [("user", words)]


def _is_greeting(text: str) -> bool:
    """Return whether a text is so short that unrelated rows may begin with it."""
    return len(text.split(maxsplit=2)) < 3 and len(text.strip().encode(errors="replace")) < 20


def _normalized(texts: list[str]) -> str:
    return " ".join(unicodedata.normalize("NFKC", " ".join(texts)).casefold().split())
