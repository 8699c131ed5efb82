"""Calls a chat template, with a fixed date, and with messages spelled the way that template expects them."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Any

from jinja2 import TemplateSyntaxError

from zoray.data.chat.turns import REASONING_KEYS, Message, excerpt, with_reasoning_key
from zoray.errors import DataError, ModelError, reason

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MARKER = "zq0qz"
"""Marker that shows where a template puts a text. It has only letters and digits, which no template escapes."""

OTHER_TEMPLATE = "name another template in task.chat_template"

_DATE = datetime(2024, 7, 26)
"""The date for templates that print one, so that all replicas have the same prompts. Llama 3 has this date."""

_THOUGHT = f"<think>{MARKER}</think>b"


@lru_cache(maxsize=16)
def with_fixed_date(template: str) -> str:
    """Return a template whose `strftime_now` formats a fixed date. Jinja's sandbox lets no function of ours in."""
    if "strftime_now" not in template:
        return template
    directives = sorted({*re.findall(r"%[-_^0]?[A-Za-z]", template), "%Y", "%m", "%d", "%b", "%B"})
    filters = "".join(f"|replace({directive!r}, {_DATE.strftime(directive)!r})" for directive in directives)
    body = f"format|replace('%%', '{MARKER}'){filters}|replace('{MARKER}', '%')"
    return "{% macro strftime_now(format) %}{{ " + body + " }}{% endmacro %}\n" + template


def with_function(owner: dict[str, Any], **changes: Any) -> dict[str, Any]:
    """Return a copy of a tool or a tool call, with changes to its `function`."""
    return {**owner, "function": {**owner["function"], **changes}}


class TemplateSource:
    """A tokenizer's chat template, or another one in its place.

    Attributes:
        text: Its Jinja source; of several named templates, that of all.
        needs_parts: Whether it takes a content only as a list of parts, as some of multimodal models do.
        needs_reasoning_key: Whether it has a place for reasoning, and does not move `<think>` there by itself.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, replacement: str | None = None) -> None:
        self.tokenizer = tokenizer
        self._replacement = replacement
        template: Any = replacement or tokenizer.chat_template
        self.text: str = "\n".join(template.values()) if isinstance(template, dict) else template
        self.knows_developer = "developer" in self.text
        self._has_second_switch = bool(re.search(r"(?<![.\w])thinking is (not |un)?defined", self.text))
        self._reserved = inspect.signature(tokenizer.apply_chat_template).parameters.keys() - {"tools", "documents"}
        self.needs_parts = MARKER not in self._sample(MARKER) and MARKER in self._sample(_as_parts(MARKER))
        with_key = self._sample("a", {"content": "b", **dict.fromkeys(REASONING_KEYS, MARKER)})
        self.needs_reasoning_key = MARKER in with_key and with_key != self._sample("a", {"content": _THOUGHT})

    def apply(self, messages: list[Any], options: Mapping[str, Any]) -> str:
        """Return the text of some messages, or raise whatever the template raises."""
        template = with_fixed_date(self._replacement or self.tokenizer.get_chat_template(tools=options.get("tools")))
        # As a batch, because transformers refuses a single chat without messages.
        texts: Any = self.tokenizer.apply_chat_template([messages], tokenize=False, chat_template=template, **options)
        return str(texts[0])

    def options(self, given: Mapping[str, Any], thinks: bool, place: str) -> dict[str, Any]:
        """Return the template's variables. `thinks` is the default of the switch for reasoning.

        Raises:
            DataError: One of them is an argument of `apply_chat_template`, or is malformed.
        """
        if reserved := given.keys() & self._reserved:
            what = f"chat_template_kwargs has {min(reserved)!r}, which is no variable of a template."
            raise DataError(what, where=place, advice="Remove that key.")
        for name, is_valid in (("tools", _is_tool), ("documents", lambda value: isinstance(value, dict))):
            value = given.get(name) or []
            if not isinstance(value, list) or not all(map(is_valid, value)):
                what = f"chat_template_kwargs has the {name} {excerpt(value)}, not in the form of transformers."
                raise DataError(what, where=place, advice=f"Put them into a column named {name}.")
        options = {"enable_thinking": thinks, **given}
        if self._has_second_switch:  # DeepSeek's and Granite's name for it
            options.setdefault("thinking", options["enable_thinking"])
        return options

    def _sample(self, question: Any, *answers: Message) -> str:
        """Return the text of a sample chat without its white space, or an empty one if the template refuses it."""
        messages = [{"role": "user", "content": question}, *({"role": "assistant", **answer} for answer in answers)]
        try:
            return "".join(self.apply(messages, self.options({}, True, "")).split())
        except Exception:  # the first row reports it
            return ""


def _as_parts(content: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": content}]


def _is_tool(value: Any) -> bool:
    function = value.get("function") if isinstance(value, dict) else None
    return isinstance(function, dict) and isinstance(function.get("name"), str)


@dataclass(frozen=True, slots=True)
class Renderer:
    """Renders the prefixes and variants of one chat.

    Attributes:
        options: The template's variables.
        place: Place of the chat's row, for errors.
        arguments_as_text: Whether the arguments of tool calls are passed as JSON text, not as objects.
        empty_content: Content of a message that has nothing but tool calls.
    """

    source: TemplateSource
    options: Mapping[str, Any]
    place: str
    arguments_as_text: bool = False
    empty_content: str | None = ""

    def text(self, messages: Sequence[Message], **ending: bool) -> str:
        """Return the rendered messages. Raises DataError if the template refuses them."""
        try:
            return self.source.apply([self._adapt(message) for message in messages], {**self.options, **ending})
        except TemplateSyntaxError as error:
            what = f"The chat template is no valid Jinja: {error.message}"
            raise ModelError(what, where="task.chat_template", advice=f"Correct it, or {OTHER_TEMPLATE}.") from error
        except Exception as error:
            roles = excerpt([message["role"] for message in messages])
            what = f"The chat template does not take this chat, with the roles {roles}: {reason(error)}."
            raise DataError(what, where=self.place, advice=f"Correct the row, or {OTHER_TEMPLATE}.") from error

    def text_if_valid(self, messages: Sequence[Message], **ending: bool) -> str:
        """Render messages, or return an empty text if the template refuses them."""
        try:
            return self.text(messages, **ending)
        except DataError:
            return ""

    def in_any_style[T](self, messages: Sequence[Message], use: Callable[[Renderer], T]) -> T:
        """Return the first result without an error. Templates differ in how they take the messages of tool calls."""
        if not any("tool_calls" in message for message in messages):
            return use(self)
        errors = []
        for arguments_as_text, empty_content in product((False, True), ("", None)):
            try:
                return use(Renderer(self.source, self.options, self.place, arguments_as_text, empty_content))
            except DataError as error:
                errors.append(error)
        # A style that the template raises an error for says least about the row.
        raise min(errors, key=lambda error: error.__cause__ is not None)

    def refusal(self, fault: str, remedy: str = "Remove that from the data") -> DataError:
        """Return the error for what the template does to the chat."""
        return DataError(f"The chat template {fault}.", where=self.place, advice=f"{remedy}, or {OTHER_TEMPLATE}.")

    def _adapt(self, message: Message) -> Message:
        if message["role"] == "developer" and not self.source.knows_developer:
            message = {**message, "role": "system"}
        if self.source.needs_reasoning_key:
            message = with_reasoning_key(message)
        if self.source.needs_parts:
            message = {**message, "content": _as_parts(message["content"])}
        if "reasoning_content" in message:
            message = {**message, **dict.fromkeys(REASONING_KEYS, message["reasoning_content"])}
        if "tool_calls" not in message:
            return message
        calls = message["tool_calls"]
        if self.arguments_as_text:
            texts = [json.dumps(call["function"]["arguments"], ensure_ascii=False, default=str) for call in calls]
            calls = [with_function(call, arguments=text) for call, text in zip(calls, texts, strict=True)]
        return {**message, "content": message["content"] or self.empty_content, "tool_calls": calls}
