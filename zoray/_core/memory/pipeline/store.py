"""The weight store of a pipeline.

Every shard has a copy of the trained weights, which are small adapters, and applies every commit. It also has the
weights outside of the blocks, such as the embeddings. The frozen weights of the others' blocks are on the meta device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain
from typing import Any, TypeVar

import torch
from torch import distributed, nn

from zoray._core.directions import Directions
from zoray._core.memory.base import Resident
from zoray._core.memory.pipeline.channel import Channel
from zoray._core.memory.pipeline.cuts import Cuts
from zoray._core.memory.pipeline.relay import Relay
from zoray._core.memory.pipeline.survey import Survey
from zoray._core.memory.process_group import PROCESSES, Shards
from zoray._core.memory.sweeps import ELSEWHERE, discarding
from zoray._core.system.devices import free_bytes
from zoray.errors import ZorayError

_T = TypeVar("_T")


class Pipeline(Resident, Shards):
    """A weight store with some blocks in each process of the current torch.distributed world.

    All processes must call the same methods with the same arguments, and rank 0 has the results.

    Args:
        blocks: All blocks of the language model, by name.
    """

    takes_turns = None
    runs_jointly = True

    def __init__(self, model: Any, directions: Directions, blocks: Mapping[str, nn.Module], cuts: Cuts) -> None:
        Shards.__init__(self)
        Resident.__init__(self, model, directions)
        self._device: torch.device = model.device
        self._channel = Channel(self._group, self._device)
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

    def owner_of(self, module: nn.Module) -> int | None:
        return self._owners.get(module)

    def room(self) -> int:
        return free_bytes(self._device) // (self.size if self._device.type == "cpu" else 1)

    def sweep(self, works: Sequence[Callable[[], _T]]) -> list[_T]:
        """Run the same functions in all shards, which overlap. Only rank 0 has the outputs of the model."""
        with self.one_way():
            return self.sweep_alike(works)

    def divide(self, works: Sequence[Callable[[], _T]]) -> list[_T]:
        return self.from_head(self.sweep(works))

    def observe(self, works: Sequence[Callable[[], _T]]) -> list[_T]:
        return self.sweep(works)

    def own_share(self, modules: Mapping[str, nn.Module]) -> list[str]:
        return [name for name, module in modules.items() if self._owners.get(module, 0) == self.rank]

    def with_others(self, seen: list[_T]) -> list[_T]:
        return list(chain(*self.from_all(seen)))

    def one_way(self) -> AbstractContextManager[None]:
        return nullcontext() if self._relay.is_one_way else self._one_way()

    @contextmanager
    def _one_way(self) -> Iterator[None]:
        neighbors = [rank for rank in (self.rank - 1, self.rank + 1) if 0 <= rank < self.size]
        self._relay.is_one_way = True
        try:
            with self._channel.receiving_ahead(neighbors), discarding() if self.rank else nullcontext():
                yield
        finally:
            self._relay.is_one_way = False

    def from_head(self, value: _T) -> _T:
        with self._channel.waits.timed():
            return self._broadcast(value)

    def once(self, work: Callable[[], _T]) -> _T:
        result: Any = None
        fault: Exception | None = None
        try:
            result = None if self.rank else work()
        except Exception as error:
            fault = error
        told = fault if fault is None or isinstance(fault, ZorayError) else OSError(ELSEWHERE)
        shared: _T
        shared, told = self._broadcast((result, told))
        if told is not None:
            raise fault or told
        return shared

    def _broadcast(self, value: _T) -> _T:
        values = [value]
        distributed.broadcast_object_list(values, 0, self._group)
        return values[0]

    @contextmanager
    def backpropagating(self, taps: Any) -> Iterator[None]:
        """Let the gradient cross the cuts. Afterward, rank 0 has the sketches of all shards."""
        taps.has_loss = self.rank == 0
        self._relay.anchor = taps.anchor
        try:
            yield
        finally:
            self._relay.anchor = None
        by_name = {tap.spec.name: tap for tap in taps.values()}
        reached = {name: tap.sketch for name, tap in by_name.items() if tap.reached}
        if self.rank:
            self._channel.send(0, {name: sketch.to("cpu", copy=True) for name, sketch in reached.items()})
        for rank in () if self.rank else range(1, self.size):
            for name, sketch in self._channel.receive(rank).items():
                by_name[name].sketch += sketch.to(self._device)
        for name in self.with_others(list(reached)):
            by_name[name].reached = True
