"""Parts a generated turn into its thought and its answer."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from zoray.data.chat.completion import any_of
from zoray.data.chat.turns import TAGS

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CHANNEL = "<|channel|>"
"""What begins each part of a turn in harmony, the format of gpt-oss."""

_HARMONY = re.compile(
    r"<\|channel\|>(?P<channel>\w+)(?P<header>(?:[^<]|<\|constrain\|>)*)<\|message\|>"
    r"(?P<text>.*?)(?:<\|(?:end|return|call|start)\|>|\Z)",
    re.DOTALL,
)


class Parts(NamedTuple):
    """What a turn says, without special tokens. A thought that never ends leaves no answer."""

    thought: str
    answer: str


class Thoughts:
    """Finds thoughts in `<think>`, and in other tags that the model knows. Tags that it does not are the task's format.

    Args:
        template: Source of the chat template.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, template: str) -> None:
        added = tokenizer.added_tokens_decoder.values()
        tokens = {token.content for token in added}
        self._tags = {
            opening: closing
            for opening, closing in TAGS.items()
            if opening == "<think>" or closing in template or closing in tokens
        }
        self._closing = any_of(self._tags.values())
        self._marks = any_of([*self._tags, *self._tags.values()])
        self._special = any_of(token.content for token in added if token.special)
        self._has_channels = CHANNEL in template or CHANNEL in tokens

    def opened_by(self, prompt: str, prefill: str = "") -> str:
        """Return the tag of the thought that a prompt leaves open, or an empty text.

        Args:
            prefill: The assistant's message at the end of the prompt, which the turn continues.
        """
        begun = "" if self._closing.search(prefill) else prefill.lstrip()
        return next((tag for tag in self._tags if prompt.rstrip().endswith(tag) or begun.startswith(tag)), "")

    def parts(self, text: str, is_open: bool = False) -> Parts | None:
        """Return the parts of a turn's text, which has its special tokens, or None if it is nothing but an answer."""
        if self._has_channels and CHANNEL in text:
            found = list(_HARMONY.finditer(text))
            thoughts = [part["text"] for part in found if part["channel"] == "analysis"]
            answers = [part["text"] for part in found if part["channel"] == "final"]
            return Parts(self.plain("\n".join(thoughts)).strip(), self.plain("".join(answers[-1:])))
        end = max((closing.end() for closing in self._closing.finditer(text)), default=0)
        if (is_open and not end) or text[end:].lstrip().startswith(tuple(self._tags)):
            end = len(text)
        if not (end or is_open):
            return None
        return Parts(self.plain(self._marks.sub("", text[:end])).strip(), self.plain(text[end:]).lstrip())

    def plain(self, text: str) -> str:
        """Return a text without its special tokens."""
        return self._special.sub("", text)
