"""Calls a tokenizer's chat template, with messages spelled the way that template expects them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from zoray._core.data.chat.messages import Chat
from zoray._core.data.chat.turns import Message
from zoray.errors import DataError, reason

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_FIXED_DATE = "{% macro strftime_now(format) %}26 Jul 2024{% endmacro %}"
"""The date for templates that print one, so that all replicas have the same prompts. Llama 3 has this date."""


def apply_template(tokenizer: PreTrainedTokenizerBase, messages: list[Any], options: dict[str, Any]) -> str:
    """Call `apply_chat_template` for text, with a fixed date, and without thinking unless the options enable it."""
    template = _FIXED_DATE + tokenizer.get_chat_template(tools=options.get("tools"))
    options = {"enable_thinking": False, **options, "tokenize": False, "chat_template": template}
    return str(tokenizer.apply_chat_template(messages, **options))


def with_function(owner: dict[str, Any], **changes: Any) -> dict[str, Any]:
    """Return a copy of a tool or a tool call, with changes to its `function`."""
    return {**owner, "function": {**owner["function"], **changes}}


@dataclass(frozen=True, slots=True)
class Renderer:
    """Renders a chat, its prefixes and its variants, always with that chat's options.

    Attributes:
        knows_developer: Whether the template has the role `developer`. Otherwise such messages get the role
            `system`.
        arguments_as_text: Whether the arguments of tool calls are passed as JSON text, not as objects.
        empty_content: Content of a message that has nothing but tool calls.
    """

    tokenizer: PreTrainedTokenizerBase
    chat: Chat
    knows_developer: bool
    arguments_as_text: bool
    empty_content: str | None

    def text(self, messages: Sequence[Message], options: dict[str, Any] | None = None) -> str:
        """Return the rendered messages. Raises DataError if the template refuses them."""
        thinks = any(turn.trained and _has_reasoning(turn.message) for turn in self.chat.turns)
        options = {"enable_thinking": thinks, **self.chat.options, **(options or {})}
        try:
            return apply_template(self.tokenizer, [self._adapt(message) for message in messages], options)
        except Exception as error:
            what = f"The model's chat template does not take this chat: {reason(error)}."
            raise DataError(what, where=self.chat.place, advice="Correct the row, or use another model.") from error

    def text_if_valid(self, messages: Sequence[Message], options: dict[str, Any] | None = None) -> str | None:
        """Render messages, or return None if the template refuses them, as it may a system prompt alone."""
        try:
            return self.text(messages, options)
        except DataError:
            return None

    def omission_error(self, part: str) -> DataError:
        """Return the error for a part of the chat that is missing from its text."""
        advice = "Use a model whose template has it, or remove it from the data."
        return DataError(f"The model's chat template does not write {part}.", where=self.chat.place, advice=advice)

    def _adapt(self, message: Message) -> Message:
        if message["role"] == "developer" and not self.knows_developer:
            return {**message, "role": "system"}
        if "reasoning_content" in message:  # gpt-oss calls it `thinking`, which not every transformers adds
            message = {**message, "thinking": message["reasoning_content"]}
        if "tool_calls" not in message:
            return message
        calls = message["tool_calls"]
        if self.arguments_as_text:
            texts = [json.dumps(call["function"]["arguments"], ensure_ascii=False, default=str) for call in calls]
            calls = [with_function(call, arguments=text) for call, text in zip(calls, texts, strict=True)]
        return {**message, "content": message["content"] or self.empty_content, "tool_calls": calls}


def _has_reasoning(message: Message) -> bool:
    return "reasoning_content" in message or "</think>" in message["content"]
