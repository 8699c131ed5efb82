"""Finds out whether a chat template drops a part of a chat, which it does without any error.

A unique marker is appended to every part of every message. A marker that is missing from the text shows a dropped part.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from zoray._core.data.chat.turns import Message, Turn
from zoray.compat.rules_2._template_renderer import Renderer, with_function

_REASONING = "reasoning"


class _Markers:
    """Hands out markers, and remembers the part of the chat that each stands in."""

    def __init__(self) -> None:
        self._parts: list[tuple[int | None, str]] = []

    def new(self, index: int | None, part: str) -> str:
        """Return a marker for a part of the message of that index; without an index, for one of the chat's options."""
        self._parts.append((index, part))
        return f"zq{len(self._parts) - 1}qz"  # letters and digits, which no template escapes

    def missing_from(self, text: str) -> list[tuple[int | None, str]]:
        """Return the index and the part of the markers that a text lacks."""
        present = set(map(int, re.findall(r"zq(\d+)qz", text)))
        return [part for number, part in enumerate(self._parts) if number not in present]


def check_turns(renderer: Renderer, turns: Sequence[Turn], options: dict[str, Any] | None = None) -> set[int]:
    """Check that the template renders all of some turns.

    Returns:
        The indices of hidden turns: trained ones that lose a part, usually their reasoning, and are not the last turn.

    Raises:
        DataError: The template drops anything else but untrained reasoning, or writes Python's notation.
    """
    markers = _Markers()
    messages = [_mark_message(turn.message, index, markers) for index, turn in enumerate(turns)]
    text = renderer.text(messages, _mark_options(renderer.chat.options, markers) | (options or {}))
    hidden = set()
    for index, part in markers.missing_from(text):
        if index is None:
            raise renderer.omission_error(f"the row's {part}")
        turn = turns[index]
        if turn.trained and index < len(turns) - 1:
            hidden.add(index)
        elif turn.trained or part != _REASONING:
            raise renderer.omission_error(f"the {part} of message {index + 1} ({turn.message['role']})")
    _check_roles(renderer, messages)
    _check_no_repr(renderer, [turn.message for turn in turns])
    return hidden


def _check_roles(renderer: Renderer, messages: Sequence[Message]) -> None:
    """Refuse a template that renders every role but the user as the assistant."""
    for role in sorted({message["role"] for message in messages} - {"user", "assistant"}):
        swapped = [{**message, "role": "assistant"} if message["role"] == role else message for message in messages]
        swapped_text = renderer.text_if_valid(swapped)
        if swapped_text is not None and swapped_text == renderer.text_if_valid(messages):
            raise renderer.omission_error(f"the role {role}, but takes it for the assistant")


def _check_no_repr(renderer: Renderer, messages: Sequence[Message]) -> None:
    """Refuse a template that renders tools or their calls with `repr`, where the model should read JSON."""
    values = [renderer.chat.options, *(message.get("tool_calls") for message in messages)]
    reprs = [text for text in map(repr, _containers(values)) if "'" in text]
    if not reprs:
        return
    rendered = renderer.text(messages)
    for text in reprs:
        # The data themselves may quote it.
        if text in rendered and text not in json.dumps([values, messages], ensure_ascii=False, default=str):
            raise renderer.omission_error(f"tools or tool_calls as JSON, but in Python's notation: {text[:60]}")


def _mark_message(message: Message, index: int, markers: _Markers) -> Message:
    """Return a copy of a message with a marker in each of its parts."""
    reasoning = closing_tag = ""
    reply = message["content"]
    if message["role"] == "assistant":
        reasoning, closing_tag, reply = reply.rpartition("</think>")
    if reasoning.replace("<think>", "").strip():
        reasoning += markers.new(index, _REASONING)
    if reply.strip() or "tool_calls" not in message:
        reply += markers.new(index, "content")
    marked = {**message, "content": reasoning + closing_tag + reply}
    if "reasoning_content" in message:
        marked["reasoning_content"] += markers.new(index, _REASONING)
    if "name" in message and message["role"] != "tool":  # a result follows its call, which has the name
        marked["name"] = f"{message['name']}{markers.new(index, 'name')}"
    if "tool_calls" in message:
        marked["tool_calls"] = [
            with_function(
                call,
                name=call["function"]["name"] + markers.new(index, "tool_calls"),
                arguments={**call["function"]["arguments"], markers.new(index, "arguments of the tool_calls"): "a"},
            )
            for call in message["tool_calls"]
        ]
    return marked


def _mark_options(options: dict[str, Any], markers: _Markers) -> dict[str, Any]:
    """Return the copies of a chat's tools and documents, each with a marker."""
    marked: dict[str, Any] = {}
    if "tools" in options:
        marked["tools"] = [
            with_function(tool, name=tool["function"]["name"] + markers.new(None, "tools")) for tool in options["tools"]
        ]
    if "documents" in options:
        marked["documents"] = [
            _append_to_texts(document, markers.new(None, "documents")) for document in options["documents"]
        ]
    return marked


def _append_to_texts(document: dict[str, Any], marker: str) -> dict[str, Any]:
    return {name: value + marker if isinstance(value, str) else value for name, value in document.items()}


def _containers(value: dict[str, Any] | list[Any]) -> Iterator[Any]:
    """Yield the lists and dicts inside a value, at any depth."""
    for element in value.values() if isinstance(value, dict) else value:
        if isinstance(element, dict | list):
            yield element
            yield from _containers(element)
