"""An episode is one sample of a reward task: a prompt, and the model's turns after it. Most have a single turn."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from zoray.data.chat.parser import Parts, ReplyParser
from zoray.data.chat.turns import REASONING_KEYS
from zoray.data.tasks.reward import Prompt, prompt_tokens, prompts_and_cells
from zoray.generation.completion import Completion
from zoray.generation.turns import Context
from zoray.model.forward.batch import IGNORED, Batch
from zoray.step.rollouts.statistics import EpisodeSums


@dataclass
class Episode:
    """A prompt and what follows it. Tokens are only appended: what was generated is never tokenized again.

    Attributes:
        prompt: The tokens before the first turn.
        question: The prompt as text or messages. An environment's `observation` is at its end.
        example, cells: Index and columns of the row of the data.
        tokens: All tokens after the prompt, with those that ended a turn, and those of replies.
        mask: Whether the model generated each token.
        logprobs: Log-probability with which each token was sampled; 0 for greedy decoding, and for replies.
        text: Text of the last turn, with its thought.
        parts: The thought and the answer of each turn, or None for one that has no thought.
        message: The message of a single turn after a chat, if the tokenizer's response template has parsed it.
        is_cut: Whether `max_new_tokens` ended a turn, or `max_length` the episode.
        messages: All turns and replies, if the task has tools or an environment.
        lists: The lists that tools have returned, by the index of the message that has their text.
        failure: Why the episode is lost, if it could not be played to its end. No scorer sees it then.
        environment, environment_reward: A copy of the environment at the end, and the result of its `get_reward`.
        advantage: Weight of all generated tokens in the gradient.
        by_token: What each token adds to that weight.
    """

    prompt: list[int]
    question: Prompt = ""
    example: int = 0
    cells: dict[str, object] = field(default_factory=dict)
    observation: str = ""
    tokens: list[int] = field(default_factory=list)
    mask: list[bool] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    text: str = ""
    parts: list[Parts | None] = field(default_factory=list)
    message: dict[str, Any] | None = None
    is_cut: bool = False
    messages: list[dict[str, Any]] = field(default_factory=list)
    lists: dict[int, object] = field(default_factory=dict)
    failure: str | None = None
    environment: object = None
    environment_reward: float | None = None
    sums: EpisodeSums = field(default_factory=EpisodeSums)
    advantage: float = 0.0
    by_token: list[float] | None = None

    @property
    def length(self) -> int:
        return len(self.prompt) + len(self.tokens)

    @property
    def labels(self) -> list[int]:
        """Return a label for each token, those of the prompt too. Only generated tokens are not ignored."""
        pairs = zip(self.tokens, self.mask, strict=True)
        return [IGNORED] * len(self.prompt) + [token if is_generated else IGNORED for token, is_generated in pairs]

    @property
    def thought(self) -> str:
        """Return the thought of the last turn, without its tags."""
        return self._last.thought

    @property
    def answer(self) -> str:
        """Return what the last turn says after its thought."""
        return self._last.answer

    @property
    def _last(self) -> Parts:
        return (self.parts[-1] if self.parts else None) or Parts("", self.text)

    def completion(self, text: str) -> str | list[dict[str, Any]]:
        """Return what TRL gives a reward function in `completions`. `text` is the episode's, as it is scored."""
        if self.messages:
            numbered = enumerate(self.messages)
            return [each | {"content": self.lists[index]} if index in self.lists else each for index, each in numbered]
        if isinstance(self.question, str):
            return text
        return [self.message or {"role": "assistant", "content": text}]

    @property
    def transcript(self) -> list[dict[str, Any]]:
        """Return `messages`, with each thought in `reasoning_content`, and not in the content."""
        parts = iter(self.parts)
        return [_parted(each, next(parts, None)) if each["role"] == "assistant" else each for each in self.messages]

    def add_turn(self, turn: Completion, parts: Parts | None = None) -> None:
        self.parts.append(parts)
        self.tokens += turn.tokens
        self.mask += [True] * len(turn.tokens)
        self.logprobs += turn.logprobs or [0.0] * len(turn.tokens)
        self.text = turn.text
        self.is_cut |= turn.is_cut


def _parted(message: dict[str, Any], parts: Parts | None) -> dict[str, Any]:
    if parts is None:
        return message
    kept = {key: value for key, value in message.items() if key not in REASONING_KEYS}
    thought = {"reasoning_content": parts.thought} if parts.thought else {}
    # The answer of a turn with calls has their text too.
    content = message["content"].rpartition("</think>")[2].lstrip() if "tool_calls" in message else parts.answer
    return kept | thought | {"content": content}


OnEnd = Callable[[Sequence[Episode], int], None]
"""Gets the episodes of a batch, and the row of one that is now whole or lost."""


class EpisodeBatch:
    """An episode for each row of a batch. `add` a turn for each of `contexts`, and call `advance`, until all end.

    Here nothing replies to the model, so each episode ends after its first turn. In a `ToolLoop`, it may go on.

    Args:
        reader: What parses the turns, or None if they are taken as they are.
    """

    def __init__(self, batch: Batch, reader: ReplyParser | None = None, on_end: OnEnd | None = None) -> None:
        self._reader = reader
        self._on_end = on_end
        rows = zip(prompt_tokens(batch), prompts_and_cells(batch), batch["examples"].tolist(), strict=True)
        self.episodes = [Episode(tokens, question, example, cells) for tokens, (question, cells), example in rows]
        self.seeds: list[int] = batch["draws"].tolist()
        self.contexts = {row: Context(self.episodes[row].prompt, seed) for row, seed in enumerate(self.seeds)}

    def add(self, turns: Mapping[int, Completion]) -> None:
        """Add some rows' turns to their episodes."""
        for row, turn in turns.items():
            episode = self.episodes[row]
            if self._reader is None:
                episode.add_turn(turn)
            else:
                opened = self._reader.opened(episode.prompt, episode.question)
                episode.add_turn(turn, self._reader.parts_of(turn.tokens, opened))
                if not isinstance(episode.question, str):
                    episode.message = self._reader.message(turn.tokens, episode.prompt)
            self._report_end(row)

    def advance(self) -> None:
        """Replace `contexts`, which all have their turns, by those of the next turns."""
        self.contexts = {}

    def finish(self) -> list[Episode]:
        """Return the whole episodes."""
        return self.episodes

    def _report_end(self, row: int) -> None:
        if self._on_end:
            self._on_end(self.episodes, row)
