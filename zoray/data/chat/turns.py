"""Parses one message of a chat, in the formats of OpenAI, ShareGPT, Axolotl and `transformers`.

A message has its reasoning in a key of its own, or between tags at the start of its content. Lists and objects may
be values or JSON text.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from zoray.errors import DataError

Message = dict[str, Any]
"""`role` and `content`, a text; perhaps `tool_calls`, `reasoning_content`, and keys that a template knows."""

Span = tuple[int, int]
"""Start and end of a part of a text, or of a row of tokens."""

ROLES = {
    "system": "system",
    "developer": "developer",
    "user": "user",
    "human": "user",
    "prompter": "user",
    "assistant": "assistant",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "model": "assistant",
    "bot": "assistant",
    "ai": "assistant",
    "function_call": "assistant",
    "tool_call": "assistant",
    "tool": "tool",
    "function": "tool",
    "observation": "tool",
    "ipython": "tool",
    "tool_response": "tool",
    "function_response": "tool",
}
"""The role in a chat template, by its name in a data set."""

MEDIA_KEYS = ("image", "images", "audio", "audios", "video", "videos")

_TRAIN_FLAGS = ("weight", "train", "training", "loss", "loss_mask")
"""Keys that exclude a message or a part of it from the loss when they are 0 or false."""

_FLAG_TEXTS = {"0": False, "0.0": False, "false": False, "1": True, "1.0": True, "true": True, "": None}
"""Flags that a spreadsheet or a JSON writer has turned into texts."""

MESSAGES = 'Write [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}].'

JSON_FORMS = {
    "history": '[["question", "answer"]]',
    "tools": '[{"name": "search", "parameters": {}}]',
    "tool": '{"name": "search", "parameters": {}}',
    "tool calls": '{"name": "search", "arguments": {}}',
    "documents": '[{"title": "...", "text": "..."}]',
    "document": '{"title": "...", "text": "..."}',
}
"""An example of each part of a row that is read as JSON, for errors."""

_RANGE_KEYS = ("train_detail", "training_detail")
"""Axolotl's ranges of characters, each with `train`."""

REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
_TEXT_TYPES = ("text", "input_text", "output_text")

_MESSAGE_KEYS = ("role", "from", "content", "value", "tool_calls", "function_call", "refusal")
_PARSED_KEYS = {*_MESSAGE_KEYS, *_TRAIN_FLAGS, *_RANGE_KEYS, "masked"}
"""Keys that are read here. All others are passed on to the template."""

_SYNONYMS = (("content", "value", "refusal"), ("tool_calls", "function_call"))
"""Keys of which only the first that a message has is read."""

_ADDRESS_KEYS = ("name", "tool_call_id")
"""Keys that tie a result to its call, as its position does too. `check_turn` requires the name of any other message."""

TAGS = {
    "<think>": "</think>",
    "<thinking>": "</thinking>",
    "<thought>": "</thought>",
    "<reasoning>": "</reasoning>",
    "<seed:think>": "</seed:think>",
    "[THINK]": "[/THINK]",
    "<|channel>thought": "<channel|>",
    "<|START_THINKING|>": "<|END_THINKING|>",
}
"""The closing tag of a thought, by its opening tag."""

_OPENING = "|".join(map(re.escape, TAGS))
_CLOSING = re.compile("|".join(map(re.escape, TAGS.values())))

EMPTY_THOUGHT = re.compile(rf"\s*(?:(?:{_OPENING})\s*)?(?:{_CLOSING.pattern})\s*")


@dataclass(frozen=True, slots=True)
class Turn:
    """A message with its loss mask.

    Attributes:
        message: The message, in the form that a chat template takes.
        trained: Whether the loss is on it. Only the assistant's messages can be.
        excluded: Character ranges of its content that are not trained.
    """

    message: Message
    trained: bool = False
    excluded: tuple[Span, ...] = ()


def parse_turn(raw: Any, place: str) -> Turn:
    """Return the turn of a message as a data set has it.

    Raises:
        DataError: It is malformed, or has something other than text.
    """
    if not isinstance(raw, dict):
        raise chat_error(f"The message is {excerpt(raw)}; it must be an object with role and content.", place, MESSAGES)
    # Arrow gives every message the keys of all others, as nulls.
    raw = {name: value for name, value in raw.items() if value is not None}
    raw_role = str(raw.get("role", raw.get("from", ""))).strip().lower()
    if raw_role not in ROLES:
        what = f"The role {raw_role!r} is unknown." if raw_role else f"The message {excerpt(raw)} has no role."
        key = "role" if "role" in raw else "from"
        raise chat_error(what, place, f'Set "{key}" to system, user, assistant or tool.' if raw_role else MESSAGES)
    role = ROLES[raw_role]
    content = raw.get("content", raw.get("value", raw.get("refusal")))
    calls = raw.get("tool_calls") or raw.get("function_call")
    if raw_role in ("function_call", "tool_call") and not calls:  # ShareGPT has the call as the content
        calls = content
        content = None
    if content is None and not calls:
        raise chat_error(f"The message {excerpt(raw)} has no content.", place, 'Put its text under "content".')

    text, excluded = _parse_content(content, role, place)
    message: Message = {"role": role, "content": text}
    if calls:
        message["tool_calls"] = [_parse_tool_call(call, place) for call in as_list(calls, "tool calls", place)]
    message |= _extra_keys(raw, place)
    if role == "assistant":
        excluded += _untrained_ranges(raw, len(text), place)
        return Turn(message, _is_trained(raw, place), tuple(excluded))
    if marks := [name for name in ("train", "training") if _flag(raw.get(name))]:
        what = f"A message of the role {role} has {marks[0]}: true, and only the assistant's can be trained."
        raise chat_error(what, place, f"Remove its key {marks[0]}.")
    return Turn(message)


def is_of_assistant(raw: Any) -> bool:
    """Return whether a message, as a data set has it, is the assistant's."""
    return isinstance(raw, dict) and ROLES.get(str(raw.get("role") or raw.get("from")).strip().lower()) == "assistant"


def _extra_keys(raw: Message, place: str) -> Message:
    """Return a message's reasoning, and keys that only a template may know."""
    extra = {}
    for name, value in raw.items():
        if name in _PARSED_KEYS or value in ("", [], {}):
            continue
        if name in MEDIA_KEYS:
            what = f"The message has {name}, {excerpt(value)}, and Zoray trains on text alone."
            raise chat_error(what, place, "Remove that key, or the row.")
        if name in REASONING_KEYS and not isinstance(value, str):
            raise chat_error(f"The message's {name} is {excerpt(value)}; it must be a text.", place, "Write it as one.")
        extra["reasoning_content" if name in REASONING_KEYS else name] = value
    return extra


def unread_keys(raw: Message, template: str) -> list[str]:
    """Return the keys of a data set's message whose values are lost, given the source of the chat template."""
    given = {name: value for name, value in raw.items() if value is not None and value not in ("", [], {})}
    known = {*_PARSED_KEYS, *REASONING_KEYS, *_ADDRESS_KEYS}
    unread = [name for name in given if name not in known and not _is_named(str(name), template)]
    for synonyms in _SYNONYMS:
        names = [name for name in synonyms if raw.get(name) is not None and (name in given or name == "content")]
        unread += [name for name in names[1:] if raw[name] != raw[names[0]]]
    thoughts = [name for name in given if name in REASONING_KEYS]  # the last one is read
    return unread + [name for name in thoughts[:-1] if given[name] != given[thoughts[-1]]]


@lru_cache(maxsize=256)
def _is_named(key: str, template: str) -> bool:
    """Return whether a template has a key as an attribute or as a literal."""
    return bool(re.search(rf"""[."']{re.escape(key)}\b""", template))


def _flag(value: Any) -> Any:
    return _FLAG_TEXTS.get(value.strip().lower(), value) if isinstance(value, str) else value


def _is_trained(raw: Mapping[str, Any], place: str) -> bool:
    """Return whether the flags of a message, or of a part of its content, put the loss on it."""
    flags = {name: _flag(raw[name]) for name in (*_TRAIN_FLAGS, "masked") if name in raw}
    flags = {name: flag for name, flag in flags.items() if flag is not None}
    for name, flag in flags.items():
        if flag not in (0, 1):
            what = f"{name} is {excerpt(flag)}, and a message is either trained or not."
            raise chat_error(what, place, "Write 0 or 1, false or true.")
    masked = flags.pop("masked", False)
    return not masked and all(flags.values())


def read_range_flags(messages: Any) -> None:
    """Replace texts such as "false" in the flags of Axolotl's ranges. `parse_turn` reports what is malformed."""
    for message in messages if isinstance(messages, list) else [messages]:
        for name in message.keys() & _RANGE_KEYS if isinstance(message, dict) else ():
            with suppress(KeyError, TypeError):
                message[name] = [{**part, "train": _flag(part["train"])} for part in message[name]]


def _untrained_ranges(raw: Message, length: int, place: str) -> list[Span]:
    """Return the gaps between Axolotl's trained ranges, whose `end_offset` is inclusive."""
    ranges = next((raw[name] for name in _RANGE_KEYS if raw.get(name)), None)
    if ranges is None:
        return []
    try:
        trained = sorted((int(part["begin_offset"]), int(part["end_offset"]) + 1) for part in ranges if part["train"])
    except (KeyError, TypeError, ValueError) as error:
        advice = 'Write [{"begin_offset": 0, "end_offset": 9, "train": true}].'
        raise chat_error(f"The train_detail {excerpt(ranges)} is no list of ranges.", place, advice) from error
    gap_starts = [0] + [end for _, end in trained]
    gap_ends = [start for start, _ in trained] + [length]
    return [(start, end) for start, end in zip(gap_starts, gap_ends, strict=True) if start < end]


def _parse_content(content: Any, role: str, place: str) -> tuple[str, list[Span]]:
    """Return the text of a content, which may be a list of parts, and the ranges of it that are not trained."""
    if content is None or isinstance(content, str):
        return content or "", []
    parts = content if isinstance(content, list) else [content]
    if role == "tool" and not (parts and all(isinstance(part, dict) and part.get("type") == "text" for part in parts)):
        return json.dumps(content, ensure_ascii=False, default=str), []
    text = ""
    excluded = []
    for part in parts:
        if type(part) in (str, int, float):
            part = {"text": str(part)}
        piece = _text_of_part(part, place)
        if not _is_trained(part, place):
            excluded.append((len(text), len(text) + len(piece)))
        text += piece
    return text, excluded


def _text_of_part(part: Any, place: str) -> str:
    unsupported = None
    if isinstance(part, dict):
        kind = part.get("type") or "text"
        text = next((part[name] for name in ("text", "content", "value") if part.get(name) is not None), None)
        if kind not in _TEXT_TYPES:
            unsupported = f"a part of type {kind}"
        elif isinstance(text, str):
            return text
    what = f"The content has {unsupported or excerpt(part)}, and Zoray trains on text alone."
    raise chat_error(what, place, "Write the content as a text, or remove the row.")


def _parse_tool_call(raw: Any, place: str) -> dict[str, Any]:
    """Return a call as `transformers` has it: its arguments are an object, where OpenAI has a JSON text."""
    function = (raw.get("function") or raw) if isinstance(raw, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise chat_error(
            f"The tool call {excerpt(raw)} names no function.", place, 'Write {"name": ..., "arguments": ...}.'
        )
    arguments = as_object(function.get("arguments") or function.get("parameters") or {}, "arguments", place)
    call = {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
    return {"id": raw["id"], **call} if raw.get("id") else call


def split_content(message: Message) -> tuple[str, str, str]:
    """Return the parts of a content: the thought with its opening tag, the closing tag, and the reply."""
    content = message["content"]
    closing = _CLOSING.search(content) if message["role"] == "assistant" else None
    return (content[: closing.start()], closing[0], content[closing.end() :]) if closing else ("", "", content)


def has_reasoning(message: Message) -> bool:
    """Return whether a message has reasoning in either form."""
    is_inline = split_content(message)[1] and not EMPTY_THOUGHT.match(message["content"])
    return bool(message.get("reasoning_content", "").strip() or is_inline)


def thinks(message: Message, source: str) -> bool:
    """Return whether a message needs thinking on. Rare tags that the template does not know are the data's format."""
    closing = split_content(message)[1]
    return has_reasoning(message) and ("reasoning_content" in message or closing == "</think>" or closing in source)


def with_reasoning_key(message: Message) -> Message:
    """Move a thought between `<think>` tags from a message's content to its `reasoning_content`."""
    thought, closing, reply = split_content(message)
    before, opening, reasoning = thought.partition("<think>")
    if closing != "</think>" or not opening or before.strip() or "reasoning_content" in message:
        return message
    key = {"reasoning_content": reasoning.strip()} if reasoning.strip() else {}
    return {**message, **key, "content": reply.lstrip()}


def with_marked_reasoning(message: Message, marker: str) -> Message:
    """Return a copy of a message that `has_reasoning`, with a marker at the end of that reasoning."""
    if "reasoning_content" in message:
        return {**message, "reasoning_content": message["reasoning_content"] + marker}
    thought, closing, reply = split_content(message)
    return {**message, "content": thought + marker + closing + reply}


def thinking_turns(turns: Sequence[Turn], source: str) -> set[int]:
    """Return the indices of the turns that are generated with thinking on, in the template of that source.

    A client sets the switch with each message of the user. So it holds for all calls and answers up to the next one.
    """
    exchanges: list[list[int]] = [[]]
    for index, turn in enumerate(turns):
        if turn.message["role"] == "user":
            exchanges.append([])
        elif turn.message["role"] == "assistant":
            exchanges[-1].append(index)
    thinking = [indices for indices in exchanges if any(thinks(turns[index].message, source) for index in indices)]
    return {index for indices in thinking for index in indices}


def chat_error(what: str, place: str, advice: str) -> DataError:
    """Return the error for a malformed chat."""
    return DataError(what, where=place, advice=advice)


def parse_json(text: str, name: str, place: str) -> Any:
    """Parse JSON, or a Python literal, as pandas writes into CSV files. `name` and `place` are for errors."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        try:
            return ast.literal_eval(text.strip())
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            advice = "Correct it, or write the data as JSONL or Parquet, with lists."
            if name in JSON_FORMS:
                advice = f"Write it as {JSON_FORMS[name]}."
            near = text[max(0, getattr(error, "pos", 0) - 30) :][:60]
            raise chat_error(f"The text of the {name} is not JSON, at {near!r}: {error}.", place, advice) from error


def as_list(value: Any, name: str, place: str) -> list[Any]:
    """Make a list from a list, its JSON text, or its only element."""
    if isinstance(value, str):
        value = parse_json(value, name, place)
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def as_object(value: Any, name: str, place: str) -> dict[str, Any]:
    """Make a dict from a dict or its JSON text.

    Only the text keeps nulls: Arrow adds one for every key of other rows.
    """
    value = parse_json(value, name, place) if isinstance(value, str) else _without_nulls(value)
    if not isinstance(value, dict):
        raise chat_error(f"The {name} must be an object, and not {excerpt(value)}.", place, 'Write {"key": value}.')
    return value


def excerpt(value: Any) -> str:
    """Return the start of a value's JSON, for an error."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= 60 else text[:57] + "..."


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_nulls(inner) for name, inner in value.items() if inner is not None}
    if isinstance(value, list):
        return [_without_nulls(inner) for inner in value]
    return value
