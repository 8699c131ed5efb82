"""Reasoning, which a message has in a key of its own or between tags at the start of its content."""

from __future__ import annotations

import re
from collections.abc import Sequence

from zoray._core.data.chat.turns import Message, Turn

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


def split_content(message: Message) -> tuple[str, str, str]:
    """Return the parts of a content: the thought with its opening tag, the closing tag, and the reply."""
    content = message["content"]
    closing = _CLOSING.search(content) if message["role"] == "assistant" else None
    return (content[: closing.start()], closing[0], content[closing.end() :]) if closing else ("", "", content)


def has_inline_reasoning(message: Message) -> bool:
    """Return whether a content begins with a thought that is not empty."""
    return bool(split_content(message)[1]) and not EMPTY_THOUGHT.match(message["content"])


def has_reasoning(message: Message) -> bool:
    """Return whether a message has reasoning in either form."""
    return bool(message.get("reasoning_content", "").strip()) or has_inline_reasoning(message)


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
