"""What generating in training keeps of a model from one batch to the next."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch import nn

from zoray.generation.cache import Cache
from zoray.model.gpu_path import token_graphs
from zoray.shards.sweeps import Sweeps
from zoray.system.graphs import Graphs

if TYPE_CHECKING:
    from zoray.model.replica import Replica

type Memory = tuple[Cache, Graphs]

_ATTRIBUTE = "zoray_generation"

_KEPT_SHARE = 1 / 20
"""Share of a GPU's memory up to which the cache stays between batches, and with it the graphs of its tokens."""


class Kept:
    """A model's verdict, graphs and cache.

    Attributes:
        follows_trees: Whether it can generate on the cache in lanes, or None until that has been tried.
    """

    def __init__(self) -> None:
        self.follows_trees: bool | None = None
        self._of_lanes: tuple[Sweeps, Graphs] | None = None
        self._of_replica: Graphs | None = None
        self._cache: Cache | None = None

    @contextmanager
    def for_lanes(self, model: nn.Module, store: Sweeps, device: torch.device, pages: int) -> Iterator[Memory]:
        """Yield a cache and graphs for one batch: they read its perturbations."""
        cache = Cache(model, device, pages)
        if self._of_lanes is None or self._of_lanes[0] is not store:
            self._of_lanes = store, token_graphs(store, store.runs_jointly) if cache.is_fused else Graphs()
        graphs = self._of_lanes[1]
        try:
            yield cache, graphs
        finally:
            graphs.forget()

    @contextmanager
    def for_replica(self, replica: Replica, pages: int, has_gathered: bool) -> Iterator[Memory]:
        """Yield a cache and its graphs. A large one is freed for the backward pass: its batch pays for a capture.

        Args:
            has_gathered: Whether shards have gathered the model for this batch, at addresses that will not last.
        """
        device = replica.prepared_runner.device
        kept, self._cache = self._cache, None
        cache = kept if kept and kept.pages >= pages else Cache(replica.model, device, pages)
        graphs = self._of_replica or (replica.gpu_path.token_graphs() if cache.is_fused else Graphs())
        self._of_replica = graphs
        if cache is not kept:
            graphs.forget()
        del kept
        try:
            yield cache, graphs
            is_lasting = graphs.captured and not has_gathered
            if is_lasting and cache.nbytes <= _KEPT_SHARE * torch.cuda.get_device_properties(device).total_memory:
                self._cache = cache
        finally:
            if self._cache is None:
                graphs.forget()

    def __reduce__(self) -> tuple[type[Kept], tuple[()]]:
        """Give a copy of the model nothing of it."""
        return Kept, ()


def kept_for(model: nn.Module) -> Kept:
    """Return what belongs to a model."""
    kept: Kept = vars(model).get(_ATTRIBUTE) or vars(model).setdefault(_ATTRIBUTE, Kept())
    return kept
