"""Samples the episodes of a batch. `Player.play` is the one loop; what generates each turn is its argument."""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import nn

from zoray.model.forward.batch import Batch
from zoray.model.forward.packing import can_pack_length
from zoray.model.replica import Replica
from zoray.model.weights.generator import Completion, Generator, draw_tokens
from zoray.shards.process_group import processes_of
from zoray.shards.sweeps import Sweeps
from zoray.step.rollouts.episodes import Context, Episode, EpisodeBatch, OnEnd, Turns
from zoray.step.rollouts.reading import TurnReader
from zoray.step.rollouts.row_cache import RowCache
from zoray.step.rollouts.tool_loop import ToolLoop, Tools
from zoray.step.rollouts.turn_cache import TurnCache

_UNMERGED_TOKENS = 8
"""Number of tokens after which completions have proved long enough to pay for merging the adapters."""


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
    reader: TurnReader | None = None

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
        """Play with `generate` of transformers, which takes any model, also at perturbed weights."""
        engine = nullcontext(partial(self._generate, model, batch, temperature))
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
            engine = self._decoding(replica, batch, temperature)
        # A judge's evaluation plays the same rows with the base model too, which are other episodes.
        return self.play(batch, engine, f"{replica.step} {temperature} {base}", replica.memory, on_end)

    @contextmanager
    def _decoding(self, replica: Replica, batch: Batch, temperature: float) -> Iterator[Turns]:
        """Yield the turns of a replica's own model, from a `_Decoder` if the model allows it."""
        runner = replica.prepared_runner
        rows, width = batch["prompt_ids"].shape
        longest = self.tools.settings.max_length if self.tools else width + self.generator.max_new_tokens
        tokens = longest * rows
        is_too_long = not can_pack_length(replica.model, longest, tokens)
        beside = tokens * cache_bytes(replica.model) + runner.merged_bytes
        with runner.inference(), replica.memory.whole(beside) as is_whole, ExitStack() as later:
            later.enter_context(replica.memory.one_way())
            if not runner.packed or replica.memory.total(int(is_too_long)):
                yield partial(self._generate, replica.model, batch, temperature)
            else:
                yield _Decoder(replica, self, temperature, is_whole, later).turns

    def _generate(
        self, model: nn.Module, batch: Batch, temperature: float, contexts: Mapping[int, Context]
    ) -> Iterator[dict[int, Completion]]:
        """Generate as `Turns` do, with transformers, which reads each whole context and returns all turns at once."""
        if self.tools:  # otherwise the batch has the contexts already
            # The processes of a sharded replica all run the model, whether they have rows or not.
            rows = list(contexts.values()) or [Context([0], 0)]
            width = max(len(row.tokens) for row in rows)
            lists = {
                "prompt_ids": [[self.generator.padding] * (width - len(row.tokens)) + row.tokens for row in rows],
                "prompt_mask": [[0] * (width - len(row.tokens)) + [1] * len(row.tokens) for row in rows],
                "draws": [row.seed for row in rows],
            }
            batch = {name: torch.tensor(values, device=batch["prompt_ids"].device) for name, values in lists.items()}
        yield dict(zip(contexts, self.generator.complete(model, batch, temperature), strict=False))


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


class _Decoder:
    """Generates for one batch. It reads each prompt once, and computes nothing for a row that has ended.

    Args:
        is_whole: Whether this process can run the model without the replica's others.
        later: Stack that lasts as long as the decoder. It gets the merged adapters.
    """

    def __init__(self, replica: Replica, player: Player, temperature: float, is_whole: bool, later: ExitStack) -> None:
        self._replica = replica
        self._generator = player.generator
        self._has_tools = player.tools is not None
        self._temperature = temperature
        self._is_whole = is_whole
        self._later = later
        self._device = replica.prepared_runner.device
        self._may_merge = player.generator.max_new_tokens >= 3 * _UNMERGED_TOKENS
        self._cache: TurnCache | None = None

    def turns(self, contexts: Mapping[int, Context]) -> Iterator[dict[int, Completion]]:
        """Generate as `Turns` do. Each token of an episode is read once."""
        if not contexts:
            self._idle()
            return ({} for _ in self._follow(lambda _: {}, {}))
        tokens = {row: context.tokens for row, context in contexts.items()}
        seeds = {row: context.seed for row, context in contexts.items()}
        if not self._has_tools:  # no turn follows, so the keys and values of a row that has ended need no copy
            cache = RowCache(self._replica.model, list(tokens.values()), self._generator.max_new_tokens, self._device)
            return self._decode(cache, cache.read_prompts(), seeds)
        if self._cache is None:
            self._cache = TurnCache(self._replica.model, tokens, self._generator.max_new_tokens, self._device)
        return self._decode(self._cache, self._cache.read_contexts(tokens), seeds)

    def _decode(
        self, cache: RowCache, first_logits: torch.Tensor, seeds: Mapping[int, int]
    ) -> Iterator[dict[int, Completion]]:
        generator = self._generator
        end_tokens = generator.end_tokens_of(self._replica.model)
        tokens: dict[int, list[int]] = {row: [] for row in seeds}
        logprobs: dict[int, list[float]] = {row: [] for row in seeds}

        def draw(logits: torch.Tensor) -> dict[int, int]:
            """Add a token to each row, and return those of the rows that go on."""
            position = len(tokens[cache.rows[0]])
            drawn, chances = draw_tokens(logits, self._temperature, [seeds[row] for row in cache.rows], position)
            on_host = torch.stack([drawn.double(), chances.double()], 1).tolist()  # the only wait for the device
            for row, (token, logprob) in zip(cache.rows, self._replica.memory.from_head(on_host), strict=True):
                tokens[row].append(int(token))
                logprobs[row].append(logprob)
            return {row: tokens[row][-1] for row in cache.rows if not generator.has_ended(tokens[row], end_tokens)}

        before: Collection[int] = seeds.keys()
        for going_on in self._follow(lambda unread: draw(cache.read(unread)), draw(first_logits)):
            ended = [row for row in before if row not in going_on]
            yield {row: generator.completion(tokens[row], logprobs[row], end_tokens) for row in ended}
            before = going_on

    def _follow(
        self, step: Callable[[dict[int, int]], dict[int, int]], unread: dict[int, int]
    ) -> Iterator[Collection[int]]:
        """Let `step` read each row's last token and draw its next one. After each token, yield the rows that go on."""
        for position in range(1, self._generator.max_new_tokens):
            yield unread.keys()
            # Processes that gather weights from each other must all go on until the rows of all have ended.
            if not (unread if self._is_whole else self._replica.memory.total(len(unread))):
                break
            if position == _UNMERGED_TOKENS and self._may_merge:
                self._later.enter_context(self._replica.prepared_runner.merged(self._is_whole))
                self._may_merge = False
            if unread:
                unread = step(unread)
            else:
                self._idle()
        yield ()

    def _idle(self) -> None:
        """Take part in a forward of the replica's other processes."""
        self._replica.model(input_ids=torch.zeros(1, 1, dtype=torch.long, device=self._device), use_cache=False)


def cache_bytes(model: Any) -> int:
    """Return about how many bytes the keys and values of a token take."""
    settings = model.config.get_text_config()
    heads = getattr(settings, "num_attention_heads", 1)
    features = getattr(settings, "head_dim", None) or getattr(settings, "hidden_size", 0) // heads
    key_heads = getattr(settings, "num_key_value_heads", None) or heads
    numbers = 2 * getattr(settings, "num_hidden_layers", 0) * key_heads * features
    return int(numbers * model.dtype.itemsize)
