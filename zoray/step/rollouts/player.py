"""Samples the episodes of a batch. `Player.play` is the one loop; what generates each turn is its argument."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from torch import nn

from zoray.data.chat.parser import ReplyParser
from zoray.generation.completion import Completion
from zoray.generation.generator import Generator
from zoray.generation.turns import Turns
from zoray.model.forward.batch import Batch
from zoray.model.replica import Replica
from zoray.shards.process_group import processes_of
from zoray.shards.sweeps import Sweeps
from zoray.step.rollouts.episodes import Episode, EpisodeBatch, OnEnd
from zoray.step.rollouts.tool_loop import ToolLoop, Tools


class Sampler(Protocol):
    """Another engine, which generates with a model's current adapter."""

    def start(self) -> None:
        """Start the engine, and wait until it is ready."""

    def turns(self, model: nn.Module, generator: Generator, temperature: float) -> AbstractContextManager[Turns]:
        """Yield what generates the turns of a batch's episodes, with the log-probabilities of their tokens."""


@dataclass(frozen=True)
class Player:
    """Plays an episode for each row of a batch. Temperature 0 is greedy decoding.

    Attributes:
        tools: What replies to the model, or None if episodes have a single turn.
        sampler: Another engine that samples for a policy gradient, or None if the replica's model does.
        reader: What parses a single turn, or None if it is taken as it is.
    """

    generator: Generator
    tools: Tools | None = None
    sampler: Sampler | None = None
    reader: ReplyParser | None = None

    def play(
        self,
        batch: Batch,
        engine: AbstractContextManager[Turns],
        occasion: str | None = None,
        memory: Sweeps | None = None,
        on_end: OnEnd | None = None,
    ) -> list[Episode]:
        """Return the episodes of a batch, with turns from an engine.

        Args:
            occasion: See `ToolLoop`.
            memory: The processes of a replica, which then all go on until the episodes of all have ended.
        """
        total: Callable[[int], int] = memory.total if memory else int
        together: Callable[[Callable[[], Any]], Any] = memory.together if memory else operator.call
        played: EpisodeBatch = together(
            partial(ToolLoop, batch, self.tools, occasion, on_end)
            if self.tools
            else partial(EpisodeBatch, batch, self.reader, on_end)
        )
        with engine as turns:
            while total(len(played.contexts)):
                together(partial(_advance, played, _add_all(played, turns(played.contexts))))
        episodes: list[Episode] = together(played.finish)
        return episodes

    def with_model(
        self, model: nn.Module, batch: Batch, temperature: float, occasion: str | None = None
    ) -> list[Episode]:
        """Play with any model, also at perturbed weights."""
        engine = self.generator.on_model(model, batch, temperature, self._longest)
        return self.play(batch, engine, occasion, processes_of(model) if self.tools else None)  # else there is one turn

    def with_replica(
        self, replica: Replica, batch: Batch, temperature: float, base: bool = False, on_end: OnEnd | None = None
    ) -> list[Episode]:
        """Play in the fastest way that a replica has.

        Args:
            base: Whether the model's adapter is switched off. Another engine would not know that.
        """
        if self.sampler and not base:
            engine = self.sampler.turns(replica.model, self.generator, temperature)
        else:
            engine = self.generator.on_replica(replica, batch, temperature, self._longest)
        # A judge's evaluation plays the same rows with the base model too, which are other episodes.
        return self.play(batch, engine, f"{replica.step} {temperature} {base}", replica.memory, on_end)

    @property
    def _longest(self) -> int | None:
        return self.tools.settings.max_length if self.tools else None


def _add_all(played: EpisodeBatch, turns: Iterable[Mapping[int, Completion]]) -> Exception | None:
    """Add the turns as they end. An error of that is returned at the end: a replica's other processes still sample."""
    fault = None
    for ended in turns:
        try:
            if fault is None:
                played.add(ended)
        except Exception as error:
            fault = error
    return fault


def _advance(played: EpisodeBatch, fault: Exception | None) -> None:
    if fault:
        raise fault
    played.advance()
