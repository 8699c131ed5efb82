"""Generates the turns of one batch of training. What it computes follows from the batch alone."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from zoray.generation.completion import Completion, Generation
from zoray.generation.packed import PackedDecoder
from zoray.generation.padded import Padded
from zoray.shards.sweeps import Sweeps

LONG_TOKENS = 8
"""Number of forwards after which `PackedTurns` calls `when_long`."""


class Context(NamedTuple):
    """All tokens before a turn, and the seed with which it is sampled."""

    tokens: list[int]
    seed: int


Turns = Callable[[Mapping[int, Context]], Iterable[Mapping[int, Completion]]]
"""Generates a turn for some rows of a batch. A row's context continues the context and the turn that it had last.

It yields the turns as they end. It may also yield none, which lets the episodes that have ended theirs go on.
"""


@dataclass
class PackedTurns:
    """`Turns` on the cache, where each token of an episode is read once.

    Attributes:
        gathering: Processes with rows of their own, which gather weights from each other in each forward.
        when_long: Function that is called once, when the completions have proved long.
    """

    decoder: PackedDecoder
    begin: Callable[[Context], Generation]
    finish: Callable[[Generation], Completion]
    gathering: Sweeps
    when_long: Callable[[], object] | None = None

    def __call__(self, contexts: Mapping[int, Context]) -> Iterator[dict[int, Completion]]:
        running = {row: self.begin(context) for row, context in contexts.items()}
        self.decoder.waiting += [(one, row if self.decoder.lanes else 0) for row, one in running.items()]
        self.decoder.graphs.ask_for_forward = partial(self.gathering.total, 1)
        forwards = 0
        while self.gathering.total(len(running)):
            if forwards == LONG_TOKENS and self.when_long:
                self.when_long()
                self.when_long = None
            if running:
                self.decoder.step()
            else:
                self.decoder.idle()
            forwards += 1
            yield {row: self.finish(running.pop(row)) for row in [row for row in running if running[row].ending]}


@dataclass(frozen=True)
class PaddedTurns:
    """`Turns` from transformers, which reads each whole context, and returns all turns at once.

    Attributes:
        lanes: The number of rows that each forward must have, or 0.
    """

    padded: Padded
    begin: Callable[[Context], Generation]
    finish: Callable[[Generation], Completion]
    lanes: int = 0

    def __call__(self, contexts: Mapping[int, Context]) -> Iterator[dict[int, Completion]]:
        running = {row: self.begin(context) for row, context in contexts.items()}
        # The processes of a sharded replica all run the model, whether they have rows or not.
        idle = self.begin(Context([0], 0))
        idle.end("canceled")
        batch = [running.get(row, idle) for row in range(self.lanes)] or list(running.values()) or [idle]
        self.padded.generate(batch, idle.max_tokens)
        yield {row: self.finish(generation) for row, generation in running.items()}
