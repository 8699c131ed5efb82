"""What generating in training keeps of a model from one batch to the next."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch import nn

from zoray.generation.cache import Cache
from zoray.system.graphs import Graphs

if TYPE_CHECKING:
    from zoray.model.replica import Replica

_ATTRIBUTE = "zoray_generation"

_KEPT_SHARE = 1 / 20
"""Share of a GPU's memory up to which the cache stays between batches, and with it the graphs of its tokens."""


class Kept:
    """A model's verdict, graphs and cache.

    Attributes:
        follows_trees: Whether it can generate on the cache in lanes, or None until that has been tried.
        of_lanes, of_replica: The graphs of `Generator.on_model` and of `Generator.on_replica`.
    """

    def __init__(self) -> None:
        self.follows_trees: bool | None = None
        self.of_lanes = Graphs(work="tokens")
        self.of_replica: Graphs | None = None
        self._cache: Cache | None = None

    @contextmanager
    def cache_of(self, replica: Replica) -> Iterator[tuple[Cache, Graphs]]:
        """Yield a cache and its graphs. A large one is freed for the backward pass: its batch pays for a capture."""
        device = replica.prepared_runner.device
        graphs = self.of_replica = self.of_replica or replica.gpu_path.token_graphs()
        cache = self._cache or Cache(replica.model, device)
        self._cache = None
        try:
            yield cache, graphs
            if graphs.captured and cache.nbytes <= _KEPT_SHARE * torch.cuda.get_device_properties(device).total_memory:
                self._cache = cache
        finally:
            if self._cache is None:
                graphs.keep_only(None)

    def __reduce__(self) -> tuple[type[Kept], tuple[()]]:
        """Give a copy of the model nothing of it."""
        return Kept, ()


def kept_for(model: nn.Module) -> Kept:
    """Return what belongs to a model."""
    kept: Kept = vars(model).get(_ATTRIBUTE) or vars(model).setdefault(_ATTRIBUTE, Kept())
    return kept
