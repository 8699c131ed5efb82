"""The weight store of a pipeline.

Every shard has a copy of the trained weights, which are small adapters, and applies every commit. It also has the
weights outside of the blocks, such as the embeddings. The frozen weights of the others' blocks are on the meta device.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain
from typing import Any

import torch
from torch import distributed, nn

from zoray.errors import ZorayError
from zoray.shards.base import WholeWeights
from zoray.shards.overlap import Stage, overlap, wait_for_stage
from zoray.shards.pipeline.channel import Channel, OutOfStep
from zoray.shards.pipeline.cuts import Cuts
from zoray.shards.pipeline.relay import Relay
from zoray.shards.pipeline.survey import Survey
from zoray.shards.process_group import PROCESSES, Shards
from zoray.shards.sweeps import ELSEWHERE, discarding
from zoray.shards.turns import own_attributes
from zoray.spsa.directions import Directions
from zoray.system.devices import free_bytes

_TAPS = "taps"


class Pipeline(WholeWeights, Shards):
    """A weight store with some blocks in each process of the current torch.distributed world.

    All processes must call the same methods with the same arguments, and rank 0 has the results.

    Args:
        blocks: All blocks of the language model, by name.
    """

    takes_turns = None
    runs_jointly = True

    def __init__(self, model: Any, directions: Directions, blocks: Mapping[str, nn.Module], cuts: Cuts) -> None:
        Shards.__init__(self)
        WholeWeights.__init__(self, model, directions)
        self._device: torch.device = model.device
        self._channel = Channel(self._group, self._device)
        self._fewest_at_once = self.size
        self._relay = Relay(blocks, cuts, self.rank, self._channel)
        self.survey = Survey(blocks, cuts, self._relay, self)
        owned = zip(blocks.values(), cuts.owners, strict=True)
        self._owners = {module: owner for block, owner in owned for module in block.modules()}
        vars(model.get_input_embeddings())[PROCESSES] = self  # a module that all wrappers of the model have

    @property
    def activation_bytes(self) -> int:  # type: ignore[override]
        return self._channel.received

    @property
    def waited_seconds(self) -> float:  # type: ignore[override]
        return self._channel.waits.seconds

    @property
    def link_seconds(self) -> float:  # type: ignore[override]
        return self._channel.link_seconds

    @property
    def mode(self) -> bool:
        return self._relay.is_one_way

    def owner_of(self, module: nn.Module) -> int | None:
        return self._owners.get(module)

    def room(self) -> int:
        return free_bytes(self._device) // (self.size if self._device.type == "cpu" else 1)

    def sweep[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Run the same functions in all shards, which overlap. Only rank 0 has the outputs of the model."""
        with self.one_way():
            return self.sweep_alike(works)

    def overlap[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        with self.one_way():
            return overlap(works, self.rank, self._passes_at_once)

    def _passes_at_once(self, pass_bytes: int) -> int:
        """Return how many passes may be under way. A shard holds the activations of `rank + 1` at most."""
        fitting = (self.room() - self.size * 4 * self.directions.layout.numel) // max(1, pass_bytes)
        at_once = min(self.from_all(self.size if fitting > self.rank else max(1, fitting)))
        if at_once < self._fewest_at_once and self.rank == 0:
            self._fewest_at_once = at_once
            text = "memory is short, so only %d of a pipeline's %d shards compute at a time; smaller passes would help"
            logging.getLogger(__name__).warning(text, at_once, self.size)
        return at_once

    def divide[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        return self.from_head(self.sweep(works))

    def observe[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        return self.sweep(works)

    def own_share(self, modules: Mapping[str, nn.Module]) -> list[str]:
        return [name for name, module in modules.items() if self._owners.get(module, 0) == self.rank]

    def with_others[T](self, seen: list[T]) -> list[T]:
        return list(chain(*self.from_all(seen)))

    def one_way(self) -> AbstractContextManager[None]:
        return nullcontext() if self._relay.is_one_way else self._one_way()

    @contextmanager
    def _one_way(self) -> Iterator[None]:
        neighbors = [rank for rank in (self.rank - 1, self.rank + 1) if 0 <= rank < self.size]
        self._relay.is_one_way = True
        try:
            with self._channel.in_background(neighbors), discarding() if self.rank else nullcontext():
                yield
        finally:
            self._relay.is_one_way = False

    def from_head[T](self, value: T) -> T:
        with self._channel.waits.timed():
            return self._broadcast(value)

    def once[T](self, work: Callable[[], T]) -> T:
        result: Any = None
        fault: Exception | None = None
        try:
            result = None if self.rank else work()
        except Exception as error:
            fault = error
        told = fault if fault is None or isinstance(fault, ZorayError) else OSError(ELSEWHERE)
        shared: T
        shared, told = self._broadcast((result, told))
        if told is not None:
            raise fault or told
        return shared

    def _broadcast[T](self, value: T) -> T:
        values = [value]
        distributed.broadcast_object_list(values, 0, self._group)
        return values[0]

    @contextmanager
    def backpropagating(self, taps: Any) -> Iterator[None]:
        """Let the gradient cross the cuts. Afterward, rank 0 has the sketches of all shards."""
        taps.has_loss = self.rank == 0
        with own_attributes([(self._relay, "anchor", taps.anchor)]):
            yield
        wait_for_stage(Stage.END)
        in_order = list(taps.values())
        if self.rank + 1 < self.size:
            self._add_sketches(in_order, *self._channel.receive(self.rank + 1))
        reached = [number for number, tap in enumerate(in_order) if tap.reached]
        if self.rank:
            sketches = [in_order[number].sketch.view(1, -1) for number in reached]
            self._channel.send(self.rank - 1, torch.cat(sketches, 1) if sketches else None, {_TAPS: reached})
        for number in () if self._relay.is_one_way else self.from_head(reached):
            in_order[number].reached = True

    def _add_sketches(self, taps: Sequence[Any], values: torch.Tensor, note: object) -> None:
        """Add the sketches of the shards below, which come as one row."""
        if not isinstance(note, dict):
            raise OutOfStep
        reached = [taps[number] for number in note[_TAPS]]
        if reached:
            sketches = [tap.sketch.view(-1) for tap in reached]
            torch._foreach_add_(sketches, torch.split(values[0], list(map(len, sketches))))
        for tap in reached:
            tap.reached = True
