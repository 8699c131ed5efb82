"""Parses the tool calls in a model's turn, with the response templates of transformers."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zoray.data.chat.call_formats import (
    bare_calls,
    python_calls,
    response_templates,
    typing_template,
    without_calls,
)
from zoray.data.chat.completion import any_of, prompt_and_completion
from zoray.data.chat.parser import CHANNEL, ReplyParser
from zoray.data.chat.renderer import Renderer
from zoray.data.chat.turns import Message
from zoray.errors import ConfigError, reason

_SAMPLE = {"name": "sample_tool", "arguments": {"text": "some words"}}

_KEY = "task.response_template"

_CALL_MARK = r"</?tool_call|<\|tool_call|<.tool▁call|<function=|<\|python_tag\|>|\[TOOL_CALLS\]"
"""Pattern of what belongs to a call in one of the known formats."""

_RECIPIENT = re.compile(r"(?:\A|<\|start\|>assistant|<\|channel\|>\w+)\s*to=|<\|call\|>")
"""Harmony's marks of a call. Its parser drops the text of a part that it does not know."""


class CallParser:
    """Turns the text of a turn into a message. A response template is used only if it parses a sample call.

    Args:
        stops: Texts of the chat template's stop tokens.
        schemas: The tools, whose types say whether an argument `7` is a number.
        given: The key `task.response_template`.
        has_calls: Whether the chat template writes calls. If not, they are in `<tool_call>`, as SmolLM2's are.

    Raises:
        ConfigError: No response template parses the calls that the chat template writes.
    """

    def __init__(
        self,
        renderer: Renderer,
        stops: Iterable[str],
        schemas: Sequence[Message],
        given: Mapping[str, Any] | None,
        has_calls: bool = True,
    ) -> None:
        self._tokenizer: Any = renderer.source.tokenizer
        self._schemas = list(schemas)
        names = any_of(schema["function"]["name"] for schema in schemas).pattern
        named = rf"""["'](?:name|function)["']\s*:\s*["']{names}["']"""
        arguments = r"""["'](?:arguments|parameters)["']\s*:"""
        self._like_call = re.compile(rf"{_CALL_MARK}|{named}\s*,\s*{arguments}|{arguments}.*{named}", re.DOTALL)
        self._thoughts = ReplyParser(self._tokenizer, renderer.source.text)
        stop = any_of(stops)
        calls = [{"id": "0" * 9, "type": "function", "function": _SAMPLE}]
        turn: Message = {"role": "assistant", "content": "", "tool_calls": calls}
        messages = [{"role": "user", "content": "a"}, turn]
        prompt, completion = renderer.in_any_style(messages, lambda style: prompt_and_completion(style, messages))
        sample = "".join(stop.split(completion)[:2])
        if not has_calls:
            sample = f"<tool_call>{json.dumps([_SAMPLE])}</tool_call>"
        self._is_bare = bool(bare_calls(stop.sub("", sample))[1]) and not given
        self._known = [without_calls(stop.pattern)] if self._is_bare else response_templates(stop.pattern)
        templates = [given] if given else list(filter(None, [self._tokenizer.response_template, *self._known]))
        # The tokenizer's own template may know only one of the maker's forms.
        self._templates: list[Mapping[str, Any]] = []
        fault = ""
        for template in templates:
            try:
                message = self._message(template, sample, prompt, self._thoughts.opened_by(prompt))
            except ValueError as error:
                fault = f" ({error})" if given else ""
                continue
            functions = [call["function"] for call in message.get("tool_calls", ())]
            if functions == [_SAMPLE] and not message["content"].strip():
                self._templates.append(template)
                if template in self._known:
                    break
        if not self._templates:
            what = f"No response template parses the tool calls of this chat template, such as {sample!r}{fault}."
            advice = "write one as in the documentation of transformers, or give task.environment a method step(text)"
            raise ConfigError(what, where=_KEY, advice=advice)

    def __call__(self, text: str, prompt: str = "", opened: str = "") -> Message:
        """Return the message of a turn's text, which has its special tokens.

        Args:
            prompt: The text before the turn.
            opened: The tag of a thought that the prompt has opened.

        Raises:
            ValueError: A call is malformed, or text that looks like one is not parsed.
        """
        errors = []
        for template in self._templates:
            try:
                return self._message(template, text, prompt, opened)
            except ValueError as error:
                errors.append(error)
        raise errors[0]

    def _message(self, template: Mapping[str, Any], text: str, prompt: str, opened: str) -> Message:
        try:
            if template in self._known:
                turn = text if text.lstrip().startswith(opened) else opened + text
                parsed = self._tokenizer.parse_response(turn, template, prefix="", tools=self._schemas)
                if turn != text:  # the template may have left the prompt's tag in the content
                    parsed["content"] = (parsed.get("content") or "").removeprefix(opened)
            else:
                parsed = self._tokenizer.parse_response(text, template, prefix=prompt, tools=self._schemas)
            content = (parsed.pop("content", None) or "").removesuffix(self._tokenizer.eos_token or "")
            functions = [function for call in parsed.pop("tool_calls", ()) for function in _functions(call)]
            if self._is_bare and not functions and (bare := bare_calls(content))[1]:
                content, functions = bare
            calls = [self._typed(_checked(function)) for function in functions]
        except Exception as error:  # a model may write anything
            raise ValueError(reason(error)) from error
        # A thought may plan a call, and some templates leave it in the content.
        parts = self._thoughts.parts(content, is_open=bool(opened) and not parsed.keys() - {"role"})
        is_unread = not functions and CHANNEL in text and _RECIPIENT.search(text)
        if is_unread or self._like_call.search(parts.answer if parts else content):
            raise ValueError("it is not in the format of tool calls")
        message: Message = {"role": "assistant", **parsed, "content": content}
        return message | {"tool_calls": calls} if calls else message

    def _typed(self, function: Message) -> Message:
        """Return the call of a function. An argument "7" becomes a number if the tool takes one."""
        text = json.dumps(function)
        return dict(self._tokenizer.parse_response(text, typing_template(), prefix="", tools=self._schemas)["call"])


def _functions(call: Any) -> list[Any]:
    """Return the functions in what a response template has taken for one call."""
    if isinstance(call, list):
        return [function for each in call for function in _functions(each)]
    if "python" in call:
        return python_calls(call["python"])
    function = call.get("function")
    return function if isinstance(function, list) else [function]


def _checked(function: Any) -> Message:
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise ValueError("it has no name")
    arguments = {} if function.get("arguments") is None else function["arguments"]
    if not isinstance(arguments, dict):
        raise ValueError("its arguments are not an object")
    name = function["name"].encode(errors="replace").decode()  # JSON can spell an unpaired surrogate
    return {"name": name, "arguments": arguments}
