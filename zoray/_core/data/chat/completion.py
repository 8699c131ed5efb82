"""Finds the prompt from which a model generates a message, and the text that it has to generate after that prompt.

The prompt is always the template's own. The completion comes from the text of the chat that ends with the message.
That text need not begin with the prompt: a template may rewrite the history, or open a thought only in the prompt.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from zoray._core.data.chat.json_cells import excerpt
from zoray._core.data.chat.reasoning import (
    EMPTY_THOUGHT,
    TAGS,
    has_reasoning,
    split_content,
    thinks,
    with_marked_reasoning,
)
from zoray._core.data.chat.renderer import MARKER, Renderer
from zoray._core.data.chat.turns import Message
from zoray.errors import DataError

EXCLUDE = 'Give that message "weight": 0'

_ENDS_WITH_EMPTY_THOUGHT = re.compile(rf"{EMPTY_THOUGHT.pattern}\Z")


def prompt_and_completion(renderer: Renderer, messages: Sequence[Message]) -> tuple[str, str]:
    """Return the prompt of the last message, and all that follows it, also beyond the token that ends the turn.

    Raises:
        DataError: The template has no prompt from which the message could be generated.
    """
    prompt = _prompt(renderer, messages)
    whole = renderer.text(messages)
    if whole.startswith(prompt):
        completion = whole[len(prompt) :]
    else:
        completion = _after_history(renderer, messages, whole) or _after_header(renderer, messages, prompt, whole)
    return prompt, _with_thought(renderer, messages, prompt, whole, completion)


def _prompt(renderer: Renderer, messages: Sequence[Message]) -> str:
    try:
        return renderer.text(messages[:-1], add_generation_prompt=True)
    except DataError:
        if any(message["role"] == "user" for message in messages):
            raise
    fault = f"has no prompt for message {len(messages)}, {excerpt(messages[-1]['content'])}, which answers no user"
    raise renderer.refusal(fault, "Put a message of the user before it, remove it")


def _after_history(renderer: Renderer, messages: Sequence[Message], whole: str) -> str | None:
    """Return the completion, if the prompt and the whole text differ only up to the end of the previous message."""
    if len(messages) < 2:
        return None
    *earlier, previous, message = messages
    history = [*earlier, {**previous, "content": previous["content"] + MARKER}]
    _, in_prompt, header = renderer.text_if_valid(history, add_generation_prompt=True).rpartition(MARKER)
    _, in_whole, turn = renderer.text_if_valid([*history, message]).rpartition(MARKER)
    completion = turn[len(header) :]
    return completion if in_prompt and in_whole and turn.startswith(header) and whole.endswith(completion) else None


def _after_header(renderer: Renderer, messages: Sequence[Message], prompt: str, whole: str) -> str:
    """Return what follows the text that the template puts before any answer. The prompt takes that text's place."""
    header, marker, _ = renderer.text([*messages[:-1], {"role": "assistant", "content": MARKER}]).rpartition(MARKER)
    if marker and whole.startswith(header):
        return whole[len(header) :]
    header = _ENDS_WITH_EMPTY_THOUGHT.sub("", header).rstrip()
    if marker and whole.startswith(header):
        return whole[len(header) :].lstrip()
    fault = f"does not write message {len(messages)} after its generation prompt, which ends with {prompt[-40:]!r}"
    raise renderer.refusal(fault, EXCLUDE)


def _with_thought(renderer: Renderer, messages: Sequence[Message], prompt: str, whole: str, completion: str) -> str:
    """Fit a completion to the thought that its prompt opens or closes, and put back reasoning that was stripped."""
    message = messages[-1]
    words = prompt.rstrip()
    if words.endswith(tuple(TAGS.values())):
        if thinks(message, renderer.source.text):
            fault = f"turns reasoning off with {prompt[-40:]!r}, and message {len(messages)} has reasoning"
            raise renderer.refusal(fault, "Turn it on in chat_template_kwargs, remove the reasoning")
        return _without_empty_thought(completion)

    opened = next(filter(words.endswith, TAGS), None)
    gap = prompt[len(words) :] if opened else ""
    if has_reasoning(message) and _is_stripped(renderer, messages, whole, completion):
        opening = opened or next((tag for tag in TAGS if TAGS[tag] in renderer.source.text), None)
        completion = _restored(message, completion, opening, gap)
    if opened is None:
        return completion
    if completion.lstrip().startswith(opened):
        completion = completion.lstrip().removeprefix(opened).removeprefix(gap)
    return completion if TAGS[opened] in completion else gap + TAGS[opened] + 2 * gap + completion


def _is_stripped(renderer: Renderer, messages: Sequence[Message], whole: str, completion: str) -> bool:
    """Return whether the template leaves out the reasoning even of the last message."""
    if has_reasoning({"role": "assistant", "content": completion}):
        return False
    return whole == renderer.text([*messages[:-1], with_marked_reasoning(messages[-1], MARKER)])


def _restored(message: Message, completion: str, opening: str | None, gap: str) -> str:
    """Put a message's reasoning before its completion, unless neither the template nor the data have tags for it."""
    rest = _without_empty_thought(completion).lstrip()
    if "reasoning_content" not in message:
        thought, closing, reply = split_content(message)
        return thought + closing + reply.removesuffix(reply.lstrip()) + rest
    if opening is None:
        return completion
    return f"{opening}{gap}{message['reasoning_content'].strip()}{gap}{TAGS[opening]}{2 * gap}{rest}"


def _without_empty_thought(completion: str) -> str:
    empty = EMPTY_THOUGHT.match(completion)
    return completion[empty.end() :] if empty else completion
