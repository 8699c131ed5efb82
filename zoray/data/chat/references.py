"""A row's reference answer, as the functions of `task.metrics` and `task.reward` get it."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from zoray.data.cells import as_text
from zoray.data.chat.messages import Chat, is_chat, parse_turns, parsed_chat
from zoray.data.chat.parser import ALL_SPACE, CHANNEL, JOINING_SPACE
from zoray.data.chat.turns import TAGS, Turn
from zoray.schema.prompt import sole_expression

REFERENCE_NAMES = ("answer", "reference")
"""The arguments under which a function gets it, unless the data have a column of that name."""

LastTurn = Callable[[Chat], str]
"""`ChatTemplate.last_turn`, which is only called for a message with calls of tools."""


def last_answer(chat: object, place: str, last_turn: LastTurn) -> str | None:
    """Return a chat's last message with its thought and its calls, or None if that message is not the assistant's."""
    last = parse_turns(parsed_chat(chat, place), "assistant", place)[-1].message
    if last.get("tool_calls"):  # only the template knows how the model writes them
        return last_turn(Chat((Turn({"role": "user", "content": "a"}), Turn(last)), place))
    thought = f"<think>{last['reasoning_content']}</think>" if last.get("reasoning_content") else ""
    return thought + last["content"] if last["role"] == "assistant" else None


def reward_reference(prompt: str, cells: Mapping[str, Any], place: str, last_turn: LastTurn) -> str | None:
    """Return the message that a reward task's prompt `{messages[:-1]}` leaves out, or else the column `completion`."""
    expression = sole_expression(prompt) or ""
    cell = cells.get(expression.removesuffix("[:-1]") if expression.endswith("[:-1]") else "completion")
    if is_chat(cell):
        return last_answer(cell, place, last_turn)
    text = as_text(cell)
    return text if isinstance(text, str) else None


def frame_of(last_turn: LastTurn) -> str:
    """Return the pattern of what a template puts around an answer.

    That is all white space, if it trims the answer or adds some. And it is the role, if the prompt leaves that out.
    """
    word = "zqwordqz"
    said = f"  {word}\n"
    turns = Turn({"role": "user", "content": "a"}), Turn({"role": "assistant", "content": said})
    written = last_turn(Chat(turns, "task"))
    before = written.partition(word)[0]
    has_thought = any(mark in before for mark in (CHANNEL, *TAGS.values()))
    role = "" if has_thought or word not in written else before.strip()
    is_verbatim = written.endswith(said) and (has_thought or written == role + said)
    if not role:
        return JOINING_SPACE if is_verbatim else ALL_SPACE
    return rf"\A{re.escape(role)}|{JOINING_SPACE}" if is_verbatim else rf"\A\s*{re.escape(role)}\s*|{ALL_SPACE}"
