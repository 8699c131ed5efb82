"""Generates completions that may join and leave at any token, by the fastest way that a model allows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Protocol

import torch

from zoray.generation import PAGE
from zoray.generation.cache import Cache, token_bytes
from zoray.generation.completion import Generation
from zoray.generation.packed import STRETCH, Limits, PackedDecoder
from zoray.generation.padded import TURN_TOKENS, Padded, PaddedDecoder
from zoray.model.gpu_path import token_graphs
from zoray.shards.sweeps import Sweeps
from zoray.system.devices import free_bytes
from zoray.system.graphs import Graphs

_ON_CPU = Limits(rows=64, prompt_tokens=256)
_ON_GPU = Limits(rows=256, prompt_tokens=4096)

_MEMORY_SHARE = 1 / 3
"""Share of the free memory that the cache may take."""

_MOST_TOKENS = 2**20
"""Size of the cache of a small model, for which that share would be far too much."""


class Host(Protocol):
    """A model, and where it runs.

    Attributes:
        processes: Those that run each forward together, on the same rows.
        context: The most tokens that the model reads.
        sample: Tokens of any text, with which the model is tried.
        is_whole: Whether this process has all weights on its device.
        most_tokens: The most tokens that all rows may have at a time, if that is known.
    """

    model: Any
    device: torch.device
    processes: Sweeps
    context: int
    sample: list[int]
    is_whole: bool
    most_tokens: float

    @property
    def packed_length(self) -> float:
        """Return up to which length rows may generate on the cache, or 0."""

    def running(self) -> AbstractContextManager[None]:
        """Return the context in which the model computes, without gradients."""


class Decoder:
    """Takes generations with `add`, and advances them with `step`. One thread calls all its methods.

    Args:
        padding: Id of the pad token.
        settings: Arguments of `generate` that undo what the base model sets, and the run does not use.
        needs_transformers: Whether the base model has other settings, which only transformers' loop follows.

    Attributes:
        graphs: The CUDA graphs of its tokens.
    """

    def __init__(self, host: Host, padding: int, settings: Mapping[str, Any], needs_transformers: bool) -> None:
        self._host = host
        agreed = partial(_agreed, host.processes) if host.processes.size > 1 else None
        padded = Padded(host.model, host.device, padding, settings, agreed)
        self._padded = PaddedDecoder(padded, host.context, host.sample)
        self._packed = None
        self._steps = 0
        self.graphs = Graphs(work="tokens")
        self._limits = Limits(length=0)
        if not needs_transformers and host.packed_length:
            self._limits = _limits_of(host)
            cache = Cache(host.model, host.device, self._limits.pages)
            self.graphs.is_on = host.is_whole
            if cache.is_fused and not host.is_whole:
                self.graphs = token_graphs(host.processes, has_same_rows=True)
            self._packed = PackedDecoder(host.model, cache, self.graphs, self._limits, agreed)

    @property
    def generations(self) -> list[Generation]:
        """Return those that have not ended."""
        return [*(self._packed.generations if self._packed else ()), *self._padded.generations]

    def packs(self, length: int) -> bool:
        """Return whether rows of up to this many tokens are generated without transformers' loop."""
        return self._packed is not None and length <= self._limits.length

    def add(self, generation: Generation) -> None:
        """Let a generation wait for its turn."""
        if not generation.max_tokens:
            generation.end("length")
        elif self._packed and self.packs(generation.length):
            self._packed.waiting.append((generation, 0))
        else:
            self._padded.waiting.append(generation)

    def step(self, has_news: Callable[[], bool] | None = None) -> None:
        """Generate a token or a few. If the model fails, all generations end with its error, which is raised too.

        Args:
            has_news: A server's function that says whether new requests wait. With it, all generations take turns.
        """

        def is_wanted(running: int) -> bool:
            return has_news is not None and (has_news() or len(self.generations) > running)

        try:
            with self._host.running():
                self._steps += 1
                is_packing = self._packed is not None and bool(self._packed.generations)
                if self._packed and is_packing:
                    self._padded.waiting += self._packed.step()
                if not is_packing or self._steps % TURN_TOKENS == 0:
                    self._padded.step(is_wanted)
        except BaseException as error:
            for generation in self.generations:
                generation.end("error", error if isinstance(error, Exception) else None)
            self.forget()
            raise

    def forget(self) -> None:
        """Drop all that was computed from the model's weights. No generation may run."""
        if self._packed:
            self._packed.forget()
        self.graphs.forget()


def _limits_of(host: Host) -> Limits:
    """Return the limits of a device. A row that the cache cannot hold goes to transformers' loop."""
    limits = _ON_CPU if host.device.type == "cpu" else _ON_GPU
    room = _MEMORY_SHARE * free_bytes(host.device) / max(1, token_bytes(host.model, host.device))
    needed = min(host.most_tokens, limits.rows * host.context, _MOST_TOKENS) + limits.rows * PAGE
    pages = 1 + max(1, int(min(needed, *host.processes.from_all(room))) // PAGE)
    return limits._replace(pages=pages, length=min(host.packed_length, (pages - 1) * PAGE - STRETCH))


def _agreed(processes: Sweeps, value: Any) -> Any:
    """Return one value for all processes, so that they go on alike. Only one of a pipeline's has the logits."""
    return processes.from_head(value) if processes.runs_jointly else processes.from_all(value)[0]
