"""Reads a generated turn: its thought, its answer, and the message that TRL would give to a reward function."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zoray.data import DataConfig
from zoray.data.chat.thoughts import Parts, Thoughts
from zoray.data.chat.turns import Message
from zoray.data.prompting import own_template
from zoray.data.tasks.reward import Prompt, Reward
from zoray.generation.completion import Completion

_TAIL = 16
"""Number of a prompt's last tokens that show whether it ends with the tag of a thought."""


class TurnReader:
    """Reads the turns of a run's model. `before` is always all tokens before a turn."""

    def __init__(self, config: DataConfig, task: Reward) -> None:
        self._tokenizer: Any = task.generator.tokenizer
        self._stops = task.generator.stops
        self._end_tokens = task.generator.end_tokens
        self._thoughts = Thoughts(self._tokenizer, str(own_template(config) or self._tokenizer.chat_template or ""))

    def text(self, tokens: Sequence[int]) -> str:
        """Return the text of some tokens, with the special ones."""
        return str(self._tokenizer.decode(tokens, clean_up_tokenization_spaces=False))

    def opened(self, before: Sequence[int], question: Prompt = "") -> str:
        """Return the tag of the thought in which a turn begins, if any. Only a first turn continues its `question`."""
        last = [] if isinstance(question, str) else question[-1:]
        prefill = "".join(str(message.get("content")) for message in last if message.get("role") == "assistant")
        return self._thoughts.opened_by(self.text(before[-_TAIL:]), prefill)

    def parts(self, turn: Completion, opened: str) -> Parts | None:
        """Return the thought and the answer of a turn, or None if all of it is the answer."""
        has_end = bool(turn.tokens) and turn.tokens[-1] in self._end_tokens
        text = self.text(turn.tokens[:-1] if has_end else turn.tokens)
        for stop in self._stops:
            text = text.split(stop, 1)[0]
        return self._thoughts.parts(text, bool(opened))

    def message(self, turn: Completion, before: Sequence[int]) -> Message | None:
        """Return the message of a turn without tools, if the tokenizer's response template parses it, as in TRL."""
        if not getattr(self._tokenizer, "response_template", None):
            return None
        try:
            parsed = self._tokenizer.parse_response(self.text(turn.tokens), prefix=self.text(before))
            return {**parsed, "content": (parsed.get("content") or "").removesuffix(self._tokenizer.eos_token or "")}
        except Exception:  # a model may write anything
            return None
