"""Finds out whether a template drops a part of a chat, or moves it into a trained turn. It does so without any error.

A unique marker is appended to every part of every message, and looked for in the prompt and in the completion.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from zoray.data.chat.completion import EXCLUDE, Stops, prompt_and_completion
from zoray.data.chat.renderer import Renderer, with_function
from zoray.data.chat.turns import Message, excerpt, has_reasoning, split_content, with_marked_reasoning
from zoray.errors import DataError

_REASONING = "reasoning"
_BESIDE_CALL = "text beside the tool_calls"

_REMEDIES = {_REASONING: "Write it into the content as <think>...</think>, remove it"}


class _Part(NamedTuple):
    """A part of the message of that number, from 1. The row's tools and documents have the number 0."""

    number: int
    name: str
    value: Any


class _Marked:
    """A copy of a chat with markers.

    Attributes:
        parts: The part that each marker stands in.
        renderer: A renderer with the marked tools and documents.
    """

    def __init__(self, renderer: Renderer, messages: Sequence[Message]) -> None:
        self.parts: dict[str, _Part] = {}
        self.messages = [self._message(message, number) for number, message in enumerate(messages, start=1)]
        options = dict(renderer.options)
        if options.get("tools"):
            options["tools"] = [self._named(tool, 0, "tools") for tool in options["tools"]]
        if options.get("documents"):
            options["documents"] = [self._document(document) for document in options["documents"]]
        self.renderer = replace(renderer, options=options)

    def describe(self, part: _Part) -> str:
        if not part.number:
            return f"the row's {part.name}, {excerpt(part.value)}"
        role = self.messages[part.number - 1]["role"]
        return f"the {part.name} of message {part.number} ({role}), {excerpt(part.value)}"

    def omission(self, part: _Part) -> DataError:
        remedy = _REMEDIES.get(part.name, "Remove that from the data")
        return self.renderer.refusal(f"does not write {self.describe(part)}", remedy)

    def require_history(self, prompt: str, numbers: range) -> None:
        """Check that a prompt has the options and some messages. What a model says to itself may be left out."""
        for marker, part in self.parts.items():
            is_needed = part.number in (0, *numbers) and part.name not in (_REASONING, _BESIDE_CALL)
            if is_needed and marker not in prompt:
                raise self.omission(part)
        _check_roles(self.renderer, self.messages)

    def _new(self, number: int, name: str, value: Any) -> str:
        marker = f"zq{len(self.parts) + 1}qz"
        self.parts[marker] = _Part(number, name, value)
        return marker

    def _message(self, message: Message, number: int) -> Message:
        thought, _, reply = split_content(message)
        marked = dict(message)
        if has_reasoning(message):
            marker = self._new(number, _REASONING, message.get("reasoning_content", thought))
            marked = with_marked_reasoning(message, marker)
        if "tool_calls" not in message:
            marked["content"] += self._new(number, "content", reply)
        else:
            marked["tool_calls"] = [self._call(call, number) for call in message["tool_calls"]]
            if reply.strip():
                marked["content"] += self._new(number, _BESIDE_CALL, reply)
        if "name" in message and message["role"] != "tool":  # a result follows its call, which has the name
            marked["name"] = f"{message['name']}{self._new(number, 'name', message['name'])}"
        return marked

    def _named(self, owner: dict[str, Any], number: int, part: str) -> dict[str, Any]:
        name = owner["function"]["name"]
        return with_function(owner, name=name + self._new(number, part, name))

    def _call(self, call: dict[str, Any], number: int) -> dict[str, Any]:
        named = self._named(call, number, "tool_calls")
        arguments = call["function"]["arguments"]
        marker = self._new(number, "arguments of the tool_calls", arguments)
        return with_function(named, arguments={**arguments, marker: "a"})

    def _document(self, document: dict[str, Any]) -> dict[str, Any]:
        marker = self._new(0, "documents", document)
        return {name: value + marker if isinstance(value, str) else value for name, value in document.items()}


def check_prompt(renderer: Renderer, messages: Sequence[Message]) -> None:
    """Raise DataError if the template drops a part of a prompt."""
    marked = _Marked(renderer, messages)
    prompt = marked.renderer.text(marked.messages, add_generation_prompt=True)
    marked.require_history(prompt, range(1, len(messages) + 1))


def check_turn(renderer: Renderer, stops: Stops, messages: Sequence[Message], checked: int) -> None:
    """Raise DataError unless the completion has all of the last message and nothing else.

    Its prompt must have the other messages, except for the first `checked`, which earlier turns have read.
    """
    marked = _Marked(renderer, messages)
    prompt, completion = stops.generated(marked.renderer, marked.messages)
    marked.require_history(prompt, range(checked + 1, len(messages)))
    for marker, part in marked.parts.items():
        if part.number != len(messages) and marker in completion:
            raise renderer.refusal(f"writes {marked.describe(part)}, into the trained message {len(messages)}")
        if part.number == len(messages) and marker not in completion:
            if marker not in prompt_and_completion(marked.renderer, marked.messages)[1]:
                raise marked.omission(part)
            (stop,) = stops.pattern.findall(completion)
            raise renderer.refusal(f"writes {marked.describe(part)}, after {stop}, where generation stops", EXCLUDE)


def has_reply(text: str, message: Message) -> bool:
    """Return whether a text has a message's content without its thought, as it is or as JSON."""
    reply = split_content(message)[2].strip()
    return reply in text or json.dumps(reply, ensure_ascii=False)[1:-1] in text


def check_words(renderer: Renderer, messages: Sequence[Message], completion: str) -> None:
    """Refuse a template that removes words from within the last message, where a marker at its end remains."""
    written = completion.casefold()
    for word in re.findall(r"\w+", split_content(messages[-1])[2]):
        if word.casefold() not in written:
            raise renderer.refusal(f"removes {excerpt(word)} from the content of message {len(messages)}")


def check_no_repr(renderer: Renderer, messages: Sequence[Message], text: str) -> None:
    """Refuse a text that has tools or their calls in Python's notation, where the model should read JSON."""
    if "{'" not in text and "['" not in text:
        return
    values = [dict(renderer.options), *(message.get("tool_calls") for message in messages)]
    for notation in map(repr, _containers(values)):
        is_written = "'" in notation and notation in text
        # The data themselves may quote it.
        if is_written and notation not in json.dumps([values, messages], ensure_ascii=False, default=str):
            raise renderer.refusal(f"writes tools or tool_calls in Python's notation, not as JSON: {notation[:60]}")


def _check_roles(renderer: Renderer, messages: Sequence[Message]) -> None:
    """Refuse a template that renders every role but the user as the assistant."""
    for role in sorted({message["role"] for message in messages} - {"user", "assistant"}):
        swapped = [{**message, "role": "assistant"} if message["role"] == role else message for message in messages]
        swapped_text = renderer.text_if_valid(swapped)
        if swapped_text and swapped_text == renderer.text_if_valid(messages):
            raise renderer.refusal(f"takes the role {role} for the assistant", "Put that text into a user's message")


def _containers(value: dict[str, Any] | list[Any]) -> Iterator[Any]:
    """Yield the lists and dicts inside a value, at any depth."""
    for element in value.values() if isinstance(value, dict) else value:
        if isinstance(element, dict | list):
            yield element
            yield from _containers(element)
