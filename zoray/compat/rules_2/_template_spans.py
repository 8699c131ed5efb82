"""Finds the characters of a rendered chat that belong to an assistant's turn: its loss mask.

Few templates have `{% generation %}` tags. So the text is compared with that of prefixes and variants of the chat.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from os.path import commonprefix
from typing import TYPE_CHECKING

from zoray._core.data.chat.turns import Message, Span, Turn
from zoray.compat.rules_2._template_renderer import Renderer, with_function

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_ANCHOR = "\ue000"
"""A private-use character: it differs from whatever a template writes after a message."""

_WINDOW = 200
"""Number of characters in which a special token is looked for. No special token is longer."""


class SpecialTokens:
    """Finds a tokenizer's special tokens in text."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        added = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
        longest_first = sorted({*added, *tokenizer.all_special_tokens}, key=len, reverse=True)
        alternatives = "|".join(re.escape(token) for token in longest_first if token.strip())
        self._pattern = re.compile(alternatives or "(?!)")  # which matches nothing

    def close_span(self, text: str, start: int, end: int) -> bool:
        """Return whether a span ends with a special token, apart from white space."""
        tail = text[max(start, end - _WINDOW) : end].rstrip()
        return any(match.end() == len(tail) for match in self._pattern.finditer(tail))

    def extend_over_next(self, text: str, end: int) -> int:
        """Return the end of the special token that follows a position, apart from white space; else that position."""
        following = text[end : end + _WINDOW]
        match = self._pattern.match(following, len(following) - len(following.lstrip()))
        return end + match.end() if match else end

    def trim_partial(self, text: str, start: int, end: int) -> int:
        """Return the end of a span, moved to the start of the special token that it would cut in two."""
        for match in self._pattern.finditer(text, start, end + _WINDOW):
            if match.end() > end:
                return min(end, match.start())
        return end


def trained_spans(
    renderer: Renderer, special: SpecialTokens, turns: Sequence[Turn], index: int, text: str
) -> list[Span]:
    """Return the trained parts of the turn of that index, in the `text` of all turns.

    Raises:
        DataError: The turn has excluded parts, and the template changes its content.
    """
    start, end = _locate(renderer, special, [turn.message for turn in turns], index, text)
    if not special.close_span(text, start, end):
        end = special.extend_over_next(text, end)  # the next role's token is then what stops the model
    spans = []
    if turns[index].excluded:
        content = turns[index].message["content"]
        content_start = text.rfind(content.strip(), start, end)
        if content_start < 0:
            raise renderer.omission_error(f"message {index + 1} as it is, so parts of it cannot be excluded")
        content_end = content_start + len(content.strip())
        offset = content_start - (len(content) - len(content.lstrip()))
        for first, last in sorted(turns[index].excluded):
            spans.append((start, min(offset + first, end)))
            start = max(start, min(offset + last, content_end))
    spans.append((start, end))
    return [(first, last) for first, last in spans if first < last]


def _locate(renderer: Renderer, special: SpecialTokens, messages: list[Message], index: int, text: str) -> Span:
    """Return what the model generates in a turn: from the end of the generation prompt to the end of the turn."""
    before = messages[:index]
    message = messages[index]
    after = messages[index + 1 :]
    prompt = renderer.text_if_valid(before, {"add_generation_prompt": True})
    # The text of the chat if it ended with this turn.
    prefix = renderer.text_if_valid([*before, message]) if after else text
    if prompt is not None and prefix is not None and prefix.startswith(prompt) and text.startswith(prefix):
        return len(prompt), len(prefix)

    # The template renders a turn differently once others follow. An anchor shows where its content ends in both texts.
    anchored = _with_anchor(message)
    content = message["content"].strip()
    end_in_text = _common_length(text, renderer.text([*before, anchored, *after]))
    if prefix is None:
        return _start_of(content, text, end_in_text), end_in_text
    end_in_prefix = _common_length(prefix, renderer.text([*before, anchored]))
    content_start = _start_of(content, prefix, end_in_prefix)
    turn_start = content_start if prompt is None else min(_common_length(prompt, prefix), content_start)
    generated = prefix[turn_start:end_in_prefix]

    # The turn starts with the longest tail of that which the whole text has too, cut at the content or after a tag.
    cuts = {0, len(generated) - (end_in_prefix - content_start)}
    cuts.update(match.end() for match in re.finditer(r"[>\]\n]\s*", generated))
    start = min(_start_of(generated[cut:], text, end_in_text) for cut in cuts)
    # It ends where the two texts part. Two different special tokens may start alike.
    end = end_in_text + _common_length(prefix[end_in_prefix:], text[end_in_text:])
    return start, special.trim_partial(text, end_in_text, end)


def _start_of(part: str, text: str, end: int) -> int:
    """Return where a part starts if it ends at `end` of a text, or else `end`."""
    return end - len(part) if text.endswith(part, 0, end) else end


def _common_length(one: str, other: str) -> int:
    return len(commonprefix([one, other]))  # noqa: RUF071 (no paths)


def _with_anchor(message: Message) -> Message:
    """Return a copy of a message with the anchor after its content, or after the name of its last tool call."""
    if calls := message.get("tool_calls"):
        last = with_function(calls[-1], name=calls[-1]["function"]["name"] + _ANCHOR)
        return {**message, "tool_calls": [*calls[:-1], last]}
    words = message["content"].rstrip()
    return {**message, "content": words + _ANCHOR + message["content"][len(words) :]}
