"""The one parser of a generated turn: its thought, its answer with its spaces, and its calls of tools.

Rewards, scores and `serve` read the model's turns with it, and a row's reference passes through the same code.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from zoray.data.chat.completion import any_of
from zoray.data.chat.turns import TAGS, Message

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CHANNEL = "<|channel|>"
"""What begins each part of a turn in harmony, the format of gpt-oss."""

_HARMONY = re.compile(
    r"<\|channel\|>(?P<channel>\w+)(?P<header>(?:[^<]|<\|constrain\|>)*)<\|message\|>"
    r"(?P<text>.*?)(?:<\|(?:end|return|call|start)\|>|\Z)",
    re.DOTALL,
)

_RECIPIENT = re.compile(r"\bto=([\w.-]+)")

JOINING_SPACE = r"\A (?=\S)"
"""The pattern of the space that joins a prompt and its answer."""

ALL_SPACE = r"\A\s+|\s+\Z"

AFTER_THOUGHT = r"\A(?:\s*\n| (?=\S)|\s+\Z)"
"""The pattern of what parts an answer from its thought. The indentation of its first line stays."""

_TAIL = 16
"""Number of a prompt's last tokens that show whether it ends with the tag of a thought."""


class Parts(NamedTuple):
    """What a turn says, without special tokens. A thought that never ends leaves no answer."""

    thought: str
    answer: str


class ReplyParser:
    """Finds thoughts in `<think>`, and in other tags that the model knows. Tags that it does not are the task's format.

    Args:
        template: Source of the chat template.
        frame: Pattern of the white space that only frames an answer (`references.frame_of`).
        stops, ends: The strings and the tokens that end a turn.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        template: str,
        frame: str = JOINING_SPACE,
        stops: Sequence[str] = (),
        ends: Collection[int] = (),
    ) -> None:
        self._tokenizer: Any = tokenizer
        self._frame = re.compile(frame)
        self._stops = stops
        self._ends = ends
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

    def text(self, tokens: Sequence[int]) -> str:
        """Return the text of some tokens, with the special ones."""
        return str(self._tokenizer.decode(tokens, clean_up_tokenization_spaces=False))

    def opened(self, before: Sequence[int], question: str | Sequence[Message] = "") -> str:
        """Return the tag of the thought in which a turn begins, if any.

        Args:
            before: All tokens before the turn.
            question: The chat of a first turn, which may continue the assistant's last message.
        """
        last = [] if isinstance(question, str) else question[-1:]
        prefill = "".join(str(message.get("content")) for message in last if message.get("role") == "assistant")
        return self.opened_by(self.text(before[-_TAIL:]), prefill)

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
            if not answers and (recipient := _RECIPIENT.findall(text.rpartition("<|message|>")[0])):
                answers = [f"{recipient[-1]} {part['text']}" for part in found if part["channel"] == "commentary"]
            return Parts(self.plain("\n".join(thoughts)).strip(), self.unframed(self.plain("".join(answers[-1:]))))
        end = max((closing.end() for closing in self._closing.finditer(text)), default=0)
        if (is_open and not end) or text[end:].lstrip().startswith(tuple(self._tags)):
            end = len(text)
        if not (end or is_open):
            return None
        answer = re.sub(AFTER_THOUGHT, "", self.plain(text[end:]))
        return Parts(self.plain(self._marks.sub("", text[:end])).strip(), self.unframed(answer))

    def parts_of(self, tokens: Sequence[int], opened: str) -> Parts | None:
        """Return the `parts` of a turn's tokens, up to its first stop."""
        text = self.text(tokens[:-1] if tokens and tokens[-1] in self._ends else tokens)
        for stop in self._stops:
            text = text.partition(stop)[0]
        return self.parts(text, bool(opened))

    def answer(self, text: str) -> str:
        """Return what a turn or a reference says after any thought."""
        parts = self.parts(text)
        return parts.answer if parts else self.unframed(text)

    def with_calls(self, text: str, is_open: bool, parse: Callable[[], Message] | None) -> tuple[Parts, list[Message]]:
        """Return a turn's parts, and its calls. One that is malformed stays in the answer, as text.

        Args:
            parse: A `CallParser` on the whole turn, or None if the model has no tools.
        """
        parts = self.parts(text, is_open) or Parts("", text)
        with suppress(ValueError):
            if parse and (message := parse()).get("tool_calls"):
                return Parts(parts.thought, self.answer(message["content"]).strip()), message["tool_calls"]
        return parts, []

    def message(self, tokens: Sequence[int], before: Sequence[int]) -> Message | None:
        """Return the message of a turn without tools, if the tokenizer's response template parses it, as in TRL."""
        if not getattr(self._tokenizer, "response_template", None):
            return None
        try:
            parsed = self._tokenizer.parse_response(self.text(tokens), prefix=self.text(before))
            return {**parsed, "content": (parsed.get("content") or "").removesuffix(self._tokenizer.eos_token or "")}
        except Exception:  # a model may write anything
            return None

    def unframed(self, text: str) -> str:
        """Return an answer without the white space that only frames it."""
        return self._frame.sub("", text)

    def plain(self, text: str) -> str:
        """Return a text without its special tokens."""
        return self._special.sub("", text)
