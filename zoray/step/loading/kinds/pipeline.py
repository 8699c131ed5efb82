"""`memory.kind: pipeline`: each shard keeps some blocks, and activations travel through the hosts' memory over gloo."""

from __future__ import annotations

import math
from collections import Counter
from functools import cached_property, partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from zoray.schema.conflicts import check_model_conflicts
from zoray.schema.features import LINKED_BLOCKS
from zoray.shards.pipeline.cuts import MESSAGES_UNDER_WAY, Cuts, plan_cuts
from zoray.step.loading.activations import forward_tokens
from zoray.step.loading.kinds.base import MakeMemory, MemoryKind
from zoray.step.loading.shapes import (
    BYTES_PER_NUMBER,
    ModelShapes,
    Shapes,
    main_blocks,
    parameter_bytes,
    trained_weights,
    weight_counts,
)
from zoray.step.loading.step_cost import GPU_FLOPS, LINKS, computing_seconds, step_tokens
from zoray.step.recipe import make_recipe

if TYPE_CHECKING:
    from torch import nn

    from zoray.model.weights.own_blocks import OwnBlocks
    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Directions

_LOOPBACK = 3e9
"""Bytes a second that gloo carries between two processes of one machine."""


class PipelineKind(MemoryKind):
    """Shards that run each pass together, one after the other."""

    unused_links = ("NVLink",)
    alternatives = ("zero3", "resident")
    benefit = "With {}, no weights would travel"

    def check_model(self, model: Any) -> None:
        from zoray.model.weights.own_blocks import cut_model

        cut_model(self.config, model)

    @property
    def unneeded_files(self) -> frozenset[str]:
        return self._own.unneeded_files

    @property
    def load_options(self) -> dict[str, Any]:
        return {"own": self._own}

    def complete(self, model: nn.Module) -> None:
        self._own.fill(model)

    def make_store(self, model: nn.Module) -> MakeMemory:
        self._own.share_adapters(self.config.device)
        return partial(self._checked_store, model)

    def own_weight_bytes(self, shapes: Shapes, width: int) -> int:
        sizes = parameter_bytes(self.config.model_keys, shapes, width)
        blocks = main_blocks(sizes)
        by_shard = Counter[int]()
        for owner, size in zip(self._cuts(shapes).owners, blocks, strict=True):
            by_shard[owner] += size
        return sum(sizes.values()) - sum(blocks) + max(by_shard.values())

    def buffer_bytes(self, shapes: Shapes) -> dict[str, int]:
        config = self.config
        message = forward_tokens(config) * self._token_bytes(shapes)
        if config.recipe_rules.backpropagates:  # the gradient of the adapters goes the same way
            message = max(message, 4 * trained_weights(config, shapes))
        if config.gpus_per_replica:  # pinned memory comes in powers of two, and torch keeps the outgrown sizes
            message = 2 << (message - 1).bit_length()
        neighbors = min(2, config.memory.shards - 1)
        return {"buffers for activations": 2 * neighbors * MESSAGES_UNDER_WAY * message}

    @property
    def passes_at_once(self) -> int:
        config = self.config
        return math.ceil(len(config.passes) / config.replicas) if self._can_overlap else 1

    @property
    def full_passes(self) -> int:
        return self.config.memory.shards if self._can_overlap else 1

    @property
    def busy_share(self) -> float:
        return self.passes_at_once / (self.passes_at_once + self.config.memory.shards - 1)

    def moved_bytes(self, shapes: Shapes, can_gather_all: bool = True) -> int:
        config = self.config
        if config.trainable_rule.is_linear_probe:  # its steps read cached features
            return 0
        crossings = sum(lower != upper for lower, upper in pairwise(self._cuts(shapes).owners))
        if not config.plan.perturbed_forwards:
            # The gradient crosses each cut too. Unless passes overlap, all shards get the last hidden states.
            crossings = 2 * crossings + (0 if self._can_overlap else config.memory.shards - 1)
        return crossings * step_tokens(config) * self._token_bytes(shapes)

    def step_seconds(self, shapes: Shapes, moved: int, flops: float = GPU_FLOPS) -> dict[str, float]:
        """Return the time of a step. A GPU waits for its copies to and from the host, and the link works beside it."""
        of_replica = moved / self.working_replicas
        at_once = self.config.memory.shards * self.busy_share
        working = (computing_seconds(self.config, shapes, flops) + 2 * of_replica / LINKS["PCIe"]) / at_once
        sending = {link: of_replica / self.speed(link) for link in LINKS}
        # Nothing hides the transfers of the first pass.
        return {link: max(working + time / self.passes_at_once, time / at_once) for link, time in sending.items()}

    def speed(self, link: str) -> float:
        return min(LINKS[link], _LOOPBACK)

    @cached_property
    def _can_overlap(self) -> bool:
        estimator = make_recipe(self.config).estimator
        return (estimator.sweeps_passes or estimator.overlaps_passes) and not self.config.task.generates

    @cached_property
    def _own(self) -> OwnBlocks:
        from zoray.model.weights.checkpoint import meta_model
        from zoray.model.weights.own_blocks import OwnBlocks
        from zoray.shards.process_group import Shards

        return OwnBlocks(self.config, meta_model(self.config.model_keys), Shards())

    def _checked_store(self, loaded: nn.Module, model: nn.Module, directions: Directions) -> WeightStore:
        """Return the store, after its self-check. `model` is the `loaded` one, or a linear probe on it."""
        from zoray.shards.pipeline.store import Pipeline

        store = Pipeline(loaded, directions, self._own.blocks, self._own.cuts)
        store.adopt(model, directions)
        if obstacle := store.survey.obstacle(loaded, self.config.task.generates):
            check_model_conflicts(self.config, LINKED_BLOCKS, obstacle)
        return store

    def _cuts(self, shapes: Shapes) -> Cuts:
        model = ModelShapes.of(shapes)
        return plan_cuts(self.config, main_blocks(weight_counts(shapes)), model.vocabulary * model.hidden)

    def _token_bytes(self, shapes: Shapes) -> int:
        return ModelShapes.of(shapes).hidden * BYTES_PER_NUMBER[self.config.dtype]
