"""The interface of a kind of `memory`. Its defaults are those of one process whose weights stay on its device."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, ClassVar

from zoray.schema import RunConfig
from zoray.step.loading.shapes import BYTES_PER_NUMBER, Shapes, main_blocks, parameter_bytes
from zoray.step.loading.step_cost import GPU_FLOPS, LINKS, computing_seconds

if TYPE_CHECKING:
    from torch import nn

    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Directions

MakeMemory = Callable[["nn.Module", "Directions"], "WeightStore"]


class MemoryKind(ABC):
    """Where the replicas of one run keep their weights.

    Attributes:
        packages: The libraries that replicas need besides Zoray's own requirements.
        unused_links: Those of `LINKS` that it cannot use. Its time there is that through the host.
        alternatives: The kinds that may help if its passes wait much, the likeliest first.
        benefit: What it would change for a run of another kind; `{}` stands for its keys.
    """

    packages: ClassVar[tuple[str, ...]] = ()
    unused_links: ClassVar[tuple[str, ...]] = ()
    alternatives: ClassVar[tuple[str, ...]] = ()
    benefit: ClassVar[str]

    def __init__(self, config: RunConfig) -> None:
        self.config = config

    # Checks

    def check_model(self, model: Any) -> None:
        """Raise `ConfigError` or `ModelError` if the structure of a `meta_model` rules this kind out."""

    # Loading, in this order. With shards, all processes call each method, after `join_process_group`.

    @property
    def uses_nccl(self) -> bool:
        """Return whether its shards connect through NCCL, and not through gloo."""
        return False

    @property
    def unneeded_files(self) -> frozenset[str] | None:
        """Return the weight files that this process does without, or None if it always needs all."""
        return None

    @property
    def load_options(self) -> dict[str, Any]:
        """Return further arguments of the engine's `load_base`."""
        return {}

    def placings(self, stored_as: str | None) -> Iterator[AbstractContextManager[None]]:
        """Yield the contexts that take each weight to its place when it is read, in the order in which they act on it.

        Args:
            stored_as: The model's `loaded_format`.
        """
        from zoray.model.weights.schemes import BITSANDBYTES
        from zoray.shards.arrival import loading_to_device

        if stored_as != BITSANDBYTES:
            yield loading_to_device(self.config.device)

    def place_rest(self, model: nn.Module) -> None:
        """Let buffers and new weights follow those that were read."""
        from torch import nn

        nn.Module.to(model, self.config.device)  # transformers' own `to` refuses some quantized models

    def complete(self, model: nn.Module) -> None:
        """Give a loaded model the modules that it lacks, before it gets adapters."""

    @abstractmethod
    def make_store(self, model: nn.Module) -> MakeMemory:
        """Place the model's adapters, and return the function that makes the `memory` of its `Replica`."""

    # The memory plan

    @property
    def is_offloaded(self) -> bool:
        """Return whether the weights wait in the host's memory, or on its disk."""
        return self.config.memory.offload == "cpu"

    def own_weight_bytes(self, shapes: Shapes, width: int) -> int:
        """Return the bytes of the weights that the fullest process holds, with `width` for each unquantized one."""
        sizes = parameter_bytes(self.config.model_keys, shapes, width)
        return math.ceil(sum(sizes.values()) / self.config.memory.shards)

    def brought_bytes(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return the memory of the weights that are brought to where they compute, from each parameter's bytes."""
        return {}

    def buffer_bytes(self, shapes: Shapes) -> dict[str, int]:
        """Return the host memory through which a process sends and receives anything else."""
        return {}

    # The cost of a step

    @property
    def passes_at_once(self) -> int:
        """Return how many passes of a step a replica runs in one sweep."""
        config = self.config
        is_swept = config.estimator == "spsa" and not config.task.generates
        return math.ceil(len(config.passes) / config.replicas) if is_swept else 1

    @property
    def full_passes(self) -> int:
        """Return the number of passes with which all processes of a replica can compute at the same time."""
        return self.config.memory.shards

    @property
    def busy_share(self) -> float:
        """Return the share of a sweep in which each process computes, if transfers take no time."""
        return 1.0

    def moved_bytes(self, shapes: Shapes, can_gather_all: bool = True) -> int:
        """Return the bytes of what this kind `moves` that all processes of all replicas receive in a step.

        Args:
            can_gather_all: Whether a process has room for the whole model, and so can gather it once to generate.
        """
        return 0

    def step_seconds(self, shapes: Shapes, moved: int, flops: float = GPU_FLOPS) -> dict[str, float]:
        """Return the time of a step that moves this number of bytes, for each of `LINKS`. A process computes `flops`.

        Weights travel while a block computes, so a step takes the longer of the two.
        """
        of_process = moved / self.working_replicas / self.config.memory.shards
        computing = computing_seconds(self.config, shapes, flops)
        return {link: max(computing, of_process / self.speed(link)) for link in LINKS}

    def speed(self, link: str) -> float:
        """Return the bytes a second that a process receives if its replica's GPUs have this link."""
        return LINKS[link]

    @property
    def working_replicas(self) -> int:
        """Return the number of replicas that have passes in a step."""
        return min(self.config.replicas, math.ceil(len(self.config.passes) / self.config.memory.lanes))

    def swept_bytes(self, shapes: Shapes, brings_each_token: bool) -> int:
        """Return the bytes of the blocks, times the number of sweeps over them that all replicas make in a step."""
        config = self.config
        if config.trainable_rule.is_linear_probe:  # its steps read cached features
            return 0
        rounds = math.ceil(len(config.passes) / config.memory.shards)
        sweeps = min(rounds, config.replicas) if self.passes_at_once > 1 else rounds
        if not config.plan.perturbed_forwards:
            sweeps *= 2
        if brings_each_token:
            sweeps += rounds * config.task.sampled_tokens
        return sweeps * sum(main_blocks(parameter_bytes(config.model_keys, shapes, BYTES_PER_NUMBER[config.dtype])))
