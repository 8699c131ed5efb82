"""Episodes under `data_rules: 4`: a thought is part of the answer, and each episode has its own task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from zoray._core.data.chat.renderer import Renderer
from zoray._core.models.generator import Completion
from zoray._core.rollouts.reading import TurnReader
from zoray.compat.rules_4._call_parser import CallParser


class _WholeTurns(TurnReader):
    def parts(self, turn: Completion, opened: str) -> None:
        return None

    def message(self, turn: Completion, before: Sequence[int]) -> None:
        return None


def whole_turns(config: Any, task: Any) -> TurnReader:
    """Return a reader that parses nothing."""
    return _WholeTurns(config, task)


def call_parser(self: Any, renderer: Renderer) -> Any:
    """Return the parser of three formats, which reads neither a turn's prompt nor what only looks like a call."""
    parse = CallParser(renderer, self.stops, self.schemas, self.task.response_template)
    return lambda text, prompt, opened: parse(text)


def cut_observation(self: Any, observation: str) -> str:
    """Cut what `reset` returns as a reply is cut."""
    return str(self.shortened(observation, self.task.max_reply_tokens))


def reset_with_own_seeds(self: Any, arguments: Mapping[int, Any], groups: Sequence[int]) -> dict[int, str]:
    """Reset each environment once, with the seed of its episode."""
    return dict(self.run({row: ("reset", given) for row, given in arguments.items()}))


def only_texts(self: object, episode: object, pickles: object) -> None:
    """Let rewards get the text of a tool's list."""


def whole_group(rules: int, episodes: Sequence[Any], rows: list[int]) -> list[list[int]]:
    """Let a judge compare all episodes of a group, whatever their prompts."""
    return [rows]
