"""Divides the text of a chat's reply into OpenAI's fields: the thought, the content, and the calls of tools."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from typing import Any

from zoray.data.chat.parser import Parts, ReplyParser
from zoray.data.chat.turns import TAGS, Message
from zoray.generation.text import overlap

_MARKS = (*TAGS, *TAGS.values())


class TurnFields:
    """Reads one completion as it grows.

    Args:
        is_open: Whether the prompt has opened a thought.
        parse_calls: Returns the message of the whole turn, or raises `ValueError`. None if the request has no tools.
    """

    def __init__(self, parser: ReplyParser, is_open: bool, parse_calls: Callable[[], Message] | None) -> None:
        self._parser = parser
        self._is_open = is_open
        self._parse_calls = parse_calls
        self._sent = Parts("", "")

    def new(self, text: str, is_whole: bool) -> dict[str, Any]:
        """Return what the fields gain since the last call, for all text so far."""
        if not is_whole:
            text = text[: len(text) - max(overlap(text, mark) for mark in _MARKS)]
            if self._parse_calls or not text.strip():  # a call shows only at its end, and a tag may follow a space
                return {}
        parts, calls = self._parser.with_calls(text, self._is_open, self._parse_calls)
        thought, answer = (now.removeprefix(sent) for now, sent in zip(parts, self._sent, strict=True))
        self._sent = parts
        fields = {"reasoning_content": thought, "content": answer, "tool_calls": list(map(_call, enumerate(calls)))}
        return {name: value for name, value in fields.items() if value}


def _call(numbered: tuple[int, Message]) -> dict[str, Any]:
    index, call = numbered
    function = {"name": call["function"]["name"], "arguments": json.dumps(call["function"]["arguments"])}
    # Mistral's templates take only ids of nine letters and digits, and the client sends this one back.
    return {"index": index, "id": secrets.token_hex(5)[:9], "type": "function", "function": function}
