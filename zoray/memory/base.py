"""The trained weights that one process holds, and what to tell the user when memory runs out."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

import psutil
import torch
from torch import nn

from zoray.directions.layout import ParamSpec, trainable_parameters
from zoray.directions.random_signs import Directions
from zoray.errors import ResourceError
from zoray.ledger.commits import Commit
from zoray.memory.partitioned import own_part
from zoray.schema import RunConfig
from zoray.update.apply import apply_commits
from zoray.update.digest import tensor_digest
from zoray.update.reference import Shard

Reader = Callable[[ParamSpec, int, int], torch.Tensor]
"""(parameter, start, stop) -> its elements [start, stop) in row-major order, as a 1-D tensor."""

ELSEWHERE = "another of the replica's processes failed at it"
"""The error of a process that had none of its own."""

_GIB = 2**30
_T = TypeVar("_T")


class Memory:
    """The trained weights of one replica, as far as this process holds them.

    Args:
        model: the parameters that require a gradient are trained.

    Attributes:
        rank, size: number of this process in the replica, and how many processes the replica has.
    """

    rank = 0
    size = 1

    def __init__(self, model: nn.Module, directions: Directions) -> None:
        self.directions = directions
        self.parameters = trainable_parameters(model)

    def free_copies(self) -> None:
        """Free all copies of weights, so that `shards` are all there is. Needed before weights are read or written."""

    def shards(self) -> Iterator[Shard]:
        """The weights this process holds: views of a part of each parameter, in the order of the layout.

        The parts of all of the replica's processes are disjoint and make up the parameters.
        """
        self.free_copies()
        for spec in self.directions.layout.specs:
            yield Shard(spec, *own_part(self.parameters[spec.name]))

    def forwards(self, first: bool = False) -> AbstractContextManager[None]:
        """Forwards of the model must run in this context.

        Args:
            first: these are the model's first forwards. A memory may learn from them which parameters modules use.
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
        """Time that updates have taken outside of `apply` since the last call. It tells when a snapshot pays."""
        return 0.0

    def digest(self) -> int:
        """Digest of what this process holds; the replica's digest is the `total` of all."""
        return sum(tensor_digest(shard.spec.name, shard.values, shard.start) for shard in self.shards())

    def load(self, read: Reader) -> None:
        """Overwrite what this process holds by other weights of the same layout."""
        for shard in self.shards():
            shard.values.copy_(read(shard.spec, shard.start, shard.stop))

    def total(self, part: int) -> int:
        """Sum of all processes' parts modulo 2^64. Each of the replica's processes must call it."""
        return part % 2**64

    def together(self, work: Callable[[], _T]) -> _T:
        """Do something that may fail in each of the replica's processes; if it fails in one, all raise.

        None of them then waits forever for one that has given up.
        """
        fault: Exception | None = None
        try:
            done = work()
        except Exception as error:
            fault = error
        if self.total(int(fault is not None)):
            raise fault or OSError(ELSEWHERE)
        return done


ALIGNMENT = 64
"""Bytes. Torch begins all memory of its own at a multiple of this."""


class Resident(Memory):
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
    """The tensor itself if it is contiguous and aligned, else a copy."""
    if tensor.device.type == "cpu" and (tensor.data_ptr() % ALIGNMENT or not tensor.is_contiguous()):
        return tensor.clone(memory_format=torch.contiguous_format)
    return tensor.contiguous()


def out_of_memory(error: BaseException) -> bool:
    """Whether an error is an allocator's; on processors torch has no class of its own for it."""
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and "can't allocate memory" in str(error)


def explain(error: BaseException, config: RunConfig, who: str, loading: bool = False) -> ResourceError:
    """What to tell the user of an `out_of_memory` error.

    Args:
        who: which process of which replica, doing what.
        loading: the model was being loaded, so activations are not the cause.
    """
    process = psutil.Process().memory_info().rss / _GIB
    host = psutil.virtual_memory()
    have = [f"it takes {process:.2f} GiB of the machine's {host.total / _GIB:.1f} ({host.available / _GIB:.1f} free)"]
    if config.gpus_per_replica > 0 and torch.cuda.is_available():
        free, total = torch.cuda.mem_get_info()
        own = torch.cuda.memory_reserved()
        have.append(f"{own / _GIB:.2f} GiB of the accelerator's {total / _GIB:.1f} ({free / _GIB:.1f} free)")
    sizes = config.estimator_rule.pass_sizes
    key = next((key for key, size in sizes.items() if size > 1), list(sizes)[-1])
    smaller = [] if loading else [f"a smaller {key} in a new run"]
    smaller += ["fewer replicas on a machine", "another `memory`"]
    return ResourceError(
        f"There is not enough memory for {who}: {_asked(error)}; {' and '.join(have)}.",
        where="memory",
        advice=f"use {', or '.join(smaller)}; `zoray plan` names changes that fit",
    )


def _asked(error: BaseException) -> str:
    text = (str(error).strip() or type(error).__name__).splitlines()[0]
    found = re.search(r"tried to allocate (\d+) bytes", text)
    return f"{int(found[1]) / _GIB:.2f} GiB more were asked for" if found else text
