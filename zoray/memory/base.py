"""The interface of a weight store, and the default one, which has all weights on the device."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

import torch
from torch import nn

from zoray.directions.layout import ParamSpec, trainable_parameters
from zoray.directions.random_signs import Directions
from zoray.ledger.commits import Commit
from zoray.memory.partitioned import own_part
from zoray.update.apply import apply_commits
from zoray.update.digest import tensor_digest
from zoray.update.reference import Shard

Reader = Callable[[ParamSpec, int, int], torch.Tensor]
"""(parameter, start, stop) -> its elements [start, stop) in row-major order, as a 1-D tensor."""

ELSEWHERE = "another of the replica's processes failed at it"
"""The error of a process that had none of its own."""

ALIGNMENT = 64
"""torch's own allocations begin at a multiple of so many bytes."""

_T = TypeVar("_T")


class WeightStore:
    """The trained weights of one replica, as far as this process holds them.

    Args:
        model: has the weights. The parameters that require a gradient are trained.

    Attributes:
        rank, size: are the number of this process in the replica, and how many processes the replica has.
    """

    rank = 0
    size = 1

    def __init__(self, model: nn.Module, directions: Directions) -> None:
        self.directions = directions
        self.parameters = trainable_parameters(model)

    def free_copies(self) -> None:
        """Free all copies of weights, so that `shards` are all there is. Needed before weights are read or written."""

    def shards(self) -> Iterator[Shard]:
        """Yield the weights this process holds: views of a part of each parameter, in the order of the layout.

        The parts of all of the replica's processes are disjoint and make up the parameters.
        """
        self.free_copies()
        for spec in self.directions.layout.specs:
            yield Shard(spec, *own_part(self.parameters[spec.name]))

    def forwards(self, first: bool = False) -> AbstractContextManager[None]:
        """Return the context in which forwards of the model must run.

        Args:
            first: says whether these are the model's first forwards. A store may learn from them which parameters
                modules use.
        """
        return nullcontext()

    def held(self, parameters: Sequence[nn.Parameter]) -> AbstractContextManager[None]:
        """Keep parameters whole and on the device during the block, also outside of their modules' calls.

        Tensors that were detached from them keep their values afterwards, as a backward pass needs. Within such a
        block, only modules whose parameters are held may be called.
        """
        return nullcontext()

    def apply(self, commits: Sequence[Commit]) -> None:
        """Apply consecutive commits in place."""
        apply_commits(self.directions, list(self.shards()), commits)

    def take_deferred_seconds(self) -> float:
        """Return the time that updates have taken outside of `apply` since the last call.

        It tells when a snapshot pays.
        """
        return 0.0

    def digest(self) -> int:
        """Return the digest of what this process holds; the replica's digest is the `total` of all."""
        return sum(tensor_digest(shard.spec.name, shard.values, shard.start) for shard in self.shards())

    def load(self, read: Reader) -> None:
        """Overwrite what this process holds by other weights of the same layout."""
        for shard in self.shards():
            shard.values.copy_(read(shard.spec, shard.start, shard.stop))

    def total(self, part: int) -> int:
        """Return the sum of all processes' parts modulo 2^64. Each of the replica's processes must call it."""
        return part % 2**64

    def together(self, work: Callable[[], _T]) -> _T:
        """Do something that may fail in each of the replica's processes; if it fails in one, all raise.

        None of them then waits forever for one that has given up.
        """
        fault: Exception | None = None
        try:
            result = work()
        except Exception as error:
            fault = error
        if self.total(int(fault is not None)):
            raise fault or OSError(ELSEWHERE)
        return result


class Resident(WeightStore):
    """All weights in one process, on whatever device the model is on.

    Args:
        model: its parameters and buffers are moved to aligned, contiguous memory. The rounding of a matrix product can
            depend on the alignment of its operands, so it must not depend on how a file was read.
    """

    def __init__(self, model: nn.Module, directions: Directions) -> None:
        for tensor in [*model.parameters(), *model.buffers()]:
            tensor.data = _aligned(tensor.data)
        super().__init__(model, directions)


def _aligned(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor itself if it is contiguous and aligned, else a copy."""
    if tensor.device.type == "cpu" and (tensor.data_ptr() % ALIGNMENT or not tensor.is_contiguous()):
        return tensor.clone(memory_format=torch.contiguous_format)
    return tensor.contiguous()
