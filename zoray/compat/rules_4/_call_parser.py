"""Parses the tool calls in a model's turn under `data_rules: 4`."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zoray._core.data.chat.completion import any_of, prompt_and_completion
from zoray._core.data.chat.renderer import Renderer
from zoray._core.data.chat.turns import Message
from zoray.errors import ConfigError, reason

_NAMED = {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}}

_FORMATS: tuple[dict[str, Any], ...] = (
    {  # Hermes, Qwen2.5, Qwen3
        "open_pattern": r"\s*<tool_call>",
        "close_pattern": r"</tool_call>\s*",
        "content": "json",
        "transform": {"type": "function", "function": "{content}"},
    },
    {  # Qwen3.5, Qwen3-Coder
        "open_pattern": r"\s*<tool_call>\s*<function=(?P<name>[^>\n]+)>",
        "close_pattern": r"</function>\s*</tool_call>\s*",
        "content": "xml-inline",
        "content_args": {"tag_pattern": r"<parameter=(?P<key>[^>\n]+)>\n?(?P<value>.*?)\n?</parameter>"},
        "transform": _NAMED,
    },
    {  # Llama 3
        "open_pattern": r'\{"name":\s*"(?P<name>[^"]+)",\s*"parameters":\s*',
        "close_pattern": r"\}\s*<\|eo[tm]_id\|>",
        "content": "json",
        "transform": _NAMED,
    },
)
"""The field `tool_calls` of response templates, for common models whose tokenizers have none."""

_HEADER = r"assistant(?:\|>|<\|\w+\|>)?\n*"
"""Pattern of what begins a turn of the model. A thought that the prompt opens comes after it."""

_SAMPLE = {"name": "sample_tool", "arguments": {"text": "some words"}}

_KEY = "task.response_template"


class CallParser:
    """Turns the text of a turn into a message. A response template is used only if it parses a sample call.

    Args:
        stops: Texts of the chat template's stop tokens.
        schemas: The tools, whose types say whether an argument `7` is a number.
        given: The key `task.response_template`.

    Raises:
        ConfigError: No response template parses the calls that the chat template writes.
    """

    def __init__(
        self, renderer: Renderer, stops: Iterable[str], schemas: Sequence[Message], given: Mapping[str, Any] | None
    ) -> None:
        self._tokenizer: Any = renderer.source.tokenizer
        self._schemas = list(schemas)
        parse = getattr(self._tokenizer, "parse_response", None)
        if parse is None or "tools" not in inspect.signature(parse).parameters:
            what = "This version of transformers cannot parse tool calls."
            raise ConfigError(what, where="task.tools", advice="Install transformers 5.15 or later.")
        stop = any_of(stops)
        calls = [{"id": "0" * 9, "type": "function", "function": _SAMPLE}]
        turn: Message = {"role": "assistant", "content": "", "tool_calls": calls}
        messages = [{"role": "user", "content": "a"}, turn]
        self._prefix, completion = renderer.in_any_style(messages, lambda style: prompt_and_completion(style, messages))
        sample = "".join(stop.split(completion)[:2])
        known = [_response_template(field, stop.pattern) for field in _FORMATS]
        fault = ""
        for template in [given] if given else filter(None, [self._tokenizer.response_template, *known]):
            self._template = template
            try:
                message = self(sample)
            except ValueError as error:
                fault = f" ({error})" if given else ""
                continue
            functions = [call["function"] for call in message.get("tool_calls", ())]
            if functions == [_SAMPLE] and not message["content"].strip():
                return
        what = f"No response template parses the tool calls of this chat template, such as {sample!r}{fault}."
        advice = "write one as in the documentation of transformers, or give task.environment a method step(text)"
        raise ConfigError(what, where=_KEY, advice=advice)

    def __call__(self, text: str) -> Message:
        """Return the message of a turn's text, which has its special tokens.

        Raises:
            ValueError: A call is malformed.
        """
        try:
            parsed = self._tokenizer.parse_response(text, self._template, prefix=self._prefix, tools=self._schemas)
        except Exception as error:  # a model may write anything
            raise ValueError(reason(error)) from error
        message = {"role": "assistant", **parsed, "content": parsed.get("content") or ""}
        if "tool_calls" in message:
            message["tool_calls"] = [_checked(call) for call in message["tool_calls"]]
        return message


def _checked(call: Any) -> Message:
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise ValueError("it has no name")
    arguments = {} if function.get("arguments") is None else function["arguments"]
    if not isinstance(arguments, dict):
        raise ValueError("its arguments are not an object")
    name = function["name"].encode(errors="replace").decode()  # JSON can spell an unpaired surrogate
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


def _response_template(calls: Mapping[str, Any], stop: str) -> dict[str, Any]:
    fields = {
        "reasoning_content": {"open": "<think>", "close_pattern": r"</think>\s*", "content": "text"},
        "tool_calls": {**calls, "repeats": True},
        "content": {"close_pattern": rf"\s*{stop}", "content": "text"},
    }
    return {"defaults": {"role": "assistant"}, "start_anchor_pattern": _HEADER, "fields": fields}
