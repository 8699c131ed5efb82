"""Generates completions that may join and leave at any token, by the fastest way that a model allows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from zoray.inference.generation import Generation
from zoray.inference.network import Network
from zoray.inference.packed_decoder import PackedDecoder
from zoray.inference.padded_decoder import TURN_TOKENS, PaddedDecoder


class Decoder:
    """Takes generations with `add`, and advances them with `step`. One thread calls all its methods.

    Args:
        padding: Id of the pad token.
        settings: Arguments of `generate` that undo what the base model sets, and the run does not use.
        needs_transformers: Whether the base model has other settings, which only transformers' loop follows.
    """

    def __init__(self, network: Network, padding: int, settings: Mapping[str, Any], needs_transformers: bool) -> None:
        self._network = network
        self._padded = PaddedDecoder(network, padding, settings)
        self._packed = None
        self._steps = 0
        # A shard of a pipeline may have no block, and then no keys by which to lay out its cache.
        if not (needs_transformers or network.processes.runs_jointly) and network.packed_length:
            with network.running():
                self._packed = PackedDecoder(network)

    @property
    def generations(self) -> list[Generation]:
        """Return those that have not ended."""
        return [*(self._packed.generations if self._packed else ()), *self._padded.generations]

    def packs(self, length: int) -> bool:
        """Return whether rows of up to this many tokens are generated without transformers' loop."""
        return self._packed is not None and length <= self._network.packed_length

    def add(self, generation: Generation) -> None:
        """Let a generation wait for its turn."""
        if not generation.max_tokens:
            generation.end("length")
        elif self._packed and generation.length <= self._network.packed_length:
            self._packed.waiting.append(generation)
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
            with self._network.running():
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
        """Drop the keys and values that ended generations have left for later ones. None may run."""
        if self._packed:
            self._packed.forget()
