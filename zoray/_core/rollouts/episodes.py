"""An episode is one sample of a reward task: a prompt, and the model's turns after it. Most have a single turn."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zoray._core.data.tasks.reward import Prompt, prompt_tokens, prompts_and_cells
from zoray._core.forward.batch import IGNORED, Batch
from zoray._core.lookup.versions import versioned
from zoray._core.models.generator import Completion
from zoray._core.rollouts.statistics import EpisodeSums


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
        text: Text of the last turn.
        is_cut: Whether `max_new_tokens` ended a turn, or `max_length` the episode.
        messages: All turns and replies, if the task has tools or an environment.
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
    is_cut: bool = False
    messages: list[dict[str, Any]] = field(default_factory=list)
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

    def add_turn(self, turn: Completion) -> None:
        self.tokens += turn.tokens
        self.mask += [True] * len(turn.tokens)
        self.logprobs += turn.logprobs or [0.0] * len(turn.tokens)
        self.text = turn.text
        self.is_cut |= turn.is_cut


class Context(NamedTuple):
    """All tokens before a turn, and the seed with which it is sampled."""

    tokens: list[int]
    seed: int


Turns = Callable[[Mapping[int, Context]], dict[int, Completion]]
"""Generates a turn for some rows of a batch. A row's context continues the context and the turn that it had last."""


class EpisodeBatch:
    """An episode for each row of a batch. Generate a turn for each of `contexts`, and call `advance`, until all end.

    Here nothing replies to the model, so each episode ends after its first turn. In a `ToolLoop`, it may go on.
    """

    def __init__(self, batch: Batch) -> None:
        rows = zip(prompt_tokens(batch), prompts_and_cells(batch), batch["examples"].tolist(), strict=True)
        self.episodes = [Episode(tokens, question, example, cells) for tokens, (question, cells), example in rows]
        self.seeds: list[int] = batch["draws"].tolist()
        self.contexts = {row: Context(self.episodes[row].prompt, seed) for row, seed in enumerate(self.seeds)}

    def advance(self, turns: Mapping[int, Completion]) -> None:
        """Add each row's turn to its episode."""
        for row, turn in turns.items():
            self.episodes[row].add_turn(turn)
        self.contexts = {}

    def finish(self) -> list[Episode]:
        """Return the whole episodes."""
        return self.episodes


@versioned("rules", rules_2="_rewards:stripped")
def as_scored(rules: int, texts: list[str]) -> list[str]:
    """Return generated texts as reward functions get them under a run's `data_rules`."""
    return texts
