"""Finds the prompt in answers that hold the whole exchange, so that the model reads it once.

Data sets of preferences often have both a column `prompt` and whole chats or texts, and the two need not be equal.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from os.path import commonprefix
from typing import Any, NamedTuple

from zoray.data.chat.messages import end_of_repeated_prompt, parse_turns
from zoray.data.chat.turns import Turn
from zoray.errors import DataError

READ_ONCE = "answers that begin with their prompt", "The model reads it once."
OWN_PROMPT = (
    "answers with a prompt of their own, which is not exactly the row's",
    "The model reads theirs in its place. Correct the rows if it should read both.",
)
READ_TWICE = (
    "answers that may repeat their prompt",
    "The model reads it twice. If the answers hold the whole exchange, set task.prompt: null.",
)

_CUE = re.compile(r"[:=\uff1a]\s*\Z")
"""The end of a prompt that asks for its continuation, as `Answer:` does."""

_HEADER = re.compile(r"(?:[>\]](?:user)?|\b(?:human|user|question|q|instruction|input|prompt):)\s*\Z", re.IGNORECASE)
"""The end of what a format puts before a user's words, as `Human:`, `[INST]` or `<s>`."""

_MARKUP = re.compile(r"[:>\]]")

_MAX_LEAD = 1 << 12
"""Number of characters that may come before a prompt's copy, such as a system prompt."""

_SYSTEM = ("system", "developer")

_BESIDE_MESSAGES = ("tools", "functions", "documents", "chat_template_kwargs")


class Exchange(NamedTuple):
    """A row's prompt and answers, each a text or messages.

    Attributes:
        prompt: The prompt, or None if only the answers have it.
        note: What the user must be told of such rows, and its consequence.
        is_split: Whether prompt and answers are the two parts of texts, so that nothing belongs between them.
    """

    prompt: Any
    answers: list[Any]
    note: tuple[str, str] | None = None
    is_split: bool = False


def with_one_prompt(prompt: Any, answers: list[Any], is_plain: bool, place: str) -> Exchange:
    """Return a prompt and its completion, or its preferences, without a second copy of the prompt.

    An answer may rightly begin with the words of its question. So a single one needs more evidence than several.

    Args:
        is_plain: Whether texts continue the prompt, and do not go into a chat template.

    Raises:
        DataError: A message is malformed, or a part of the prompt would be lost.
    """
    if all(isinstance(answer, str) for answer in answers):
        return _of_texts(prompt, answers, is_plain and isinstance(prompt, str), place)
    if any(isinstance(answer, str) for answer in answers):
        return Exchange(prompt, answers)
    return _of_chats(prompt, answers, place)


def _of_texts(prompt: Any, answers: list[str], is_plain: bool, place: str) -> Exchange:
    given = Exchange(prompt, answers)
    turns = [] if isinstance(prompt, str) else parse_turns(prompt, "user", place)
    question = turns[-1].message["content"] if turns else prompt
    if not isinstance(question, str):
        return given
    is_several = len(answers) > 1
    beginnings = [answer[: 2 * len(question) + _MAX_LEAD] for answer in answers]
    shared = commonprefix(beginnings) if is_several else beginnings[0]  # noqa: RUF071 (no paths)
    if (span := _find(question, shared)) is None:
        return given
    start, end = span
    lead = shared[:start].strip()
    has_cue = bool(_CUE.search(question))
    is_long = len(question.split(maxsplit=2)) > 2 or len(question.encode(errors="replace")) >= 20
    if not all(answer[end:].strip() for answer in answers):
        return given  # an answer is the prompt itself, as where a text needs no correction
    if not (is_long or has_cue):  # a greeting gets its echo
        return given._replace(note=READ_TWICE) if is_several and not lead else given
    if lead:
        if not _HEADER.search(lead):
            return given  # a quotation
        is_framed = has_cue or lead.startswith("<") or _MARKUP.search(shared, end)
        is_whole = is_several and is_framed and isinstance(prompt, str)
        return Exchange(None, answers, OWN_PROMPT) if is_whole else given._replace(note=READ_TWICE)
    if not is_several and not (is_plain and (has_cue or question.lstrip().startswith(("<", "[")))):
        return given._replace(note=READ_TWICE)
    if not is_plain:
        return Exchange(prompt, [answer[end:].lstrip() for answer in answers], READ_ONCE)
    end = len(prompt) if shared.startswith(prompt) else end
    return Exchange(shared[:end], [answer[end:] for answer in answers], READ_ONCE, is_split=True)


def _find(question: str, text: str) -> tuple[int, int] | None:
    """Return the start and the end of a question within a text, whatever white space each has."""
    beginning = question[:_MAX_LEAD].split()
    if not beginning or not all(word in text for word in beginning):  # most rows end here
        return None
    squeezed = "".join(question.split())
    first = "".join(text.split()).find(squeezed)
    if first < 0:
        return None
    positions = [position for position, character in enumerate(text) if not character.isspace()]
    return positions[first], positions[first + len(squeezed) - 1] + 1


def _of_chats(prompt: Any, answers: list[Any], place: str) -> Exchange:
    given = Exchange(prompt, answers)
    chats = [parse_turns(answer, "assistant", place) for answer in answers]
    if not all(chat and _role(chat[0]) in ("user", *_SYSTEM) for chat in chats):
        return given
    before = parse_turns(prompt, "user", place)
    if all(end_of_repeated_prompt(before, chat) for chat in chats):
        return given  # `completed` reads an exact copy once
    own = [turn for turn in chats[0] if _role(turn) not in _SYSTEM]
    asked = [turn for turn in before if _role(turn) not in _SYSTEM]
    repeated = _overlap(asked, own)
    if not repeated and asked and _role(asked[-1]) == "user":
        if len(answers) == 1 and not any(_are_alike(asked[-1], turn) for turn in own if _role(turn) == "user"):
            return given._replace(note=READ_TWICE)
        repeated = 1
    if not repeated:
        return given
    kept = before[: len(before) - repeated]
    if _role(chats[0][0]) in _SYSTEM:
        if repeated < len(asked):
            what = "The answers begin with a system prompt, and repeat only the last of the prompt's messages."
            raise DataError(what, where=place, advice="Let them be the last message alone, or set task.prompt: null.")
        kept = []
    messages = [turn.message for turn in kept]
    if not isinstance(prompt, dict) or not any(value for name, value in prompt.items() if name in _BESIDE_MESSAGES):
        return Exchange(messages, answers, OWN_PROMPT)
    if not messages:
        what = "The prompt has tools or options beside its messages, and the answers have a prompt of their own."
        raise DataError(what, where=place, advice="Put the tools into a column tools, and set task.prompt: null.")
    return Exchange({**prompt, "messages": messages}, answers, OWN_PROMPT)


def _overlap(prompt: Sequence[Turn], chat: Sequence[Turn]) -> int:
    """Return the number of a prompt's last turns that a chat begins with, in much the same words."""
    for count in range(min(len(prompt), len(chat) - 1), 0, -1):
        pairs = list(zip(prompt[-count:], chat[:count], strict=True))
        if all(_role(one) == _role(other) for one, other in pairs):
            alike = sum(_are_alike(one, other) for one, other in pairs)
            if 2 * alike > count:
                return count
    return 0


def _are_alike(one: Turn, other: Turn) -> bool:
    shorter, longer = sorted(("".join(turn.message["content"].casefold().split()) for turn in (one, other)), key=len)
    return shorter in longer


def _role(turn: Turn) -> str:
    return str(turn.message["role"])
