"""The interface of a weight store, the default store, and access to parameters that are sharded.

ZeRO-3 gives each of R processes the elements [rank P, (rank + 1) P) of every parameter, P = ceil(numel / R)
(Rajbhandari et al. 2020). The parameter itself is an empty tensor, except while it is gathered. DeepSpeed adds
attributes such as `ds_shape` to it, so this module need not import DeepSpeed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import nn

from zoray.ledger.commits import Commit
from zoray.shards.sweeps import Sweeps
from zoray.spsa.directions import Directions, ParamSpec, trainable_parameters
from zoray.spsa.update.apply import apply_commits
from zoray.spsa.update.digest import tensor_digest
from zoray.spsa.update.reference import Shard

Reader = Callable[[ParamSpec, int, int], torch.Tensor]
"""(parameter, start, stop) -> its elements [start, stop) in row-major order, as a 1-D tensor."""

ALIGNMENT = 64
"""Alignment of torch's own allocations, in bytes."""

GPU_ALIGNMENT = 512
"""Alignment of a GPU's allocations, in bytes. The choice of a matmul kernel, and so rounding, can depend on it."""

HOLDER = "zoray"
"""An entry among the modules that use a parameter. While there is one, DeepSpeed does not partition it."""


class WeightStore(Sweeps):
    """The trained weights of one replica, as far as this process holds them.

    Attributes:
        gathered_bytes: Bytes of weights that this process has received from the replica's other processes so far.
        activation_bytes: Likewise, bytes of hidden states and of gradients.
        waited_seconds: Time for which this process has waited for weights or hidden states so far.
        link_seconds: In a pipeline, the part of that time in which the awaited bytes were on their way.
        empties_parameters: Whether a parameter may lose its values between a forward and its backward pass.
    """

    empties_parameters = True
    gathered_bytes = 0
    activation_bytes = 0
    waited_seconds = 0.0
    link_seconds = 0.0

    def __init__(self, model: nn.Module, directions: Directions) -> None:
        self.directions = directions
        self.parameters = trainable_parameters(model)

    def adopt(self, model: nn.Module, directions: Directions) -> None:
        """Also hold the trained parameters that the model, or a wrapper of it, has got outside of its blocks."""
        self.directions = directions
        self.parameters = trainable_parameters(model)

    def keep_addresses(self) -> bool:
        """Give each weight the same address in all later forwards, as CUDA graphs need. Return whether it can."""
        return False

    @property
    def travelling(self) -> Collection[nn.Parameter]:
        """Return the parameters that have their address only while their block runs."""
        return ()

    @property
    def mode(self) -> Hashable:
        """Return all else that decides what the store does during a forward."""
        return None

    def free_copies(self) -> None:
        """Free all copies of weights, so that `shards` are all there is. Needed before weights are read or written."""

    def shards(self) -> Iterator[Shard]:
        """Yield the weights this process holds: views of a part of each parameter, in the order of the layout.

        The parts of all of the replica's processes are disjoint and make up the parameters, unless they run jointly.
        """
        self.free_copies()
        for spec in self.directions.layout.specs:
            yield Shard(spec, *own_part(self.parameters[spec.name]))

    def held(self, parameters: Sequence[nn.Parameter]) -> AbstractContextManager[None]:
        """Keep parameters whole and on the device during the block, also outside of their modules' calls.

        Tensors that were detached from them keep their values afterwards, as a backward pass needs. Within such a
        block, only modules whose parameters are held may be called.
        """
        return nullcontext()

    def without_checkpointing(self) -> AbstractContextManager[None]:
        """Return the context, within `forwards`, for a forward and a backward pass that runs no block again."""
        return nullcontext()

    def backpropagating(self, taps: Any) -> AbstractContextManager[None]:
        """Return the context for a forward and a backward pass into these `Taps`, which are complete after it."""
        return nullcontext()

    def whole(self, beside: int) -> AbstractContextManager[bool]:
        """Hold all weights during many forwards, if they fit beside this number of bytes. Yield whether it does.

        All of the replica's processes must call it. If it yields True, none needs to gather weights from the others.
        """
        return nullcontext(False)

    def apply(self, commits: Sequence[Commit]) -> None:
        """Apply consecutive commits in place."""
        apply_commits(self.directions, list(self.shards()), commits)

    def take_deferred_seconds(self) -> float:
        """Return the time of updates outside of `apply` since the last call. It tells when a snapshot pays."""
        return 0.0

    def digest(self) -> int:
        """Return the digest of what this process holds; the replica's digest is the `total` of all."""
        return sum(tensor_digest(shard.spec.name, shard.values, shard.start) for shard in self.shards())

    def load(self, read: Reader) -> None:
        """Overwrite what this process holds by other weights of the same layout."""
        for shard in self.shards():
            shard.values.copy_(read(shard.spec, shard.start, shard.stop))


class WholeWeights(WeightStore):
    """A store that cuts no parameter into parts.

    The model's parameters and buffers are moved to aligned, contiguous memory. The rounding of a matrix product can
    depend on the alignment of its operands, so it must not depend on how a file was read.
    """

    empties_parameters = False

    def __init__(self, model: nn.Module, directions: Directions) -> None:
        for tensor in [*model.parameters(), *model.buffers()]:
            tensor.data = _aligned(tensor.data)
        super().__init__(model, directions)

    def whole(self, beside: int) -> AbstractContextManager[bool]:
        return nullcontext(True)

    def keep_addresses(self) -> bool:
        return True


class Resident(WholeWeights):
    """All weights in one process, on whatever device the model is on. They stay at their addresses."""

    def __init__(self, model: nn.Module, directions: Directions) -> None:
        super().__init__(model, directions)
        self._addresses: list[int] = []
        self._shards: list[Shard] = []

    def adopt(self, model: nn.Module, directions: Directions) -> None:
        super().adopt(model, directions)
        self._addresses = []

    def shards(self) -> Iterator[Shard]:
        """Yield the same views for as long as no weight moves. Making them takes longer than a GPU's update."""
        addresses = [parameter.data_ptr() for parameter in self.parameters.values()]
        if addresses != self._addresses:
            self._shards = list(super().shards())
            self._addresses = addresses
        return iter(self._shards)


def _aligned(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor itself if it is contiguous and aligned, else a copy."""
    if tensor.device.type == "cpu" and (tensor.data_ptr() % ALIGNMENT or not tensor.is_contiguous()):
        return tensor.clone(memory_format=torch.contiguous_format)
    return tensor.contiguous()


class Part(NamedTuple):
    """Elements start, start+1, ... of a tensor in row-major order, as a 1-D tensor."""

    values: torch.Tensor
    start: int


def is_partitioned(tensor: torch.Tensor | None) -> bool:
    """Return whether this process holds only a part of the tensor."""
    return hasattr(tensor, "ds_tensor")


def own_part(tensor: Any) -> Part:
    """Return a view of the part of a tensor that this process holds, or all of it if it is not partitioned.

    The parts of all processes are disjoint and make up the tensor.
    """
    if not is_partitioned(tensor):
        # A streamed parameter has its values in the host's memory.
        return Part(getattr(tensor, "host_values", tensor).detach().reshape(-1), 0)
    size = tensor.ds_tensor.ds_numel
    start = min(tensor.ds_zero_partition_rank * size, tensor.ds_numel)
    # The last part may end in padding.
    return Part(tensor.ds_tensor.detach().view(-1)[: min(size, tensor.ds_numel - start)], start)


def write_own_part(tensor: torch.Tensor, whole: torch.Tensor) -> None:
    """Overwrite the `own_part` of a tensor with the same elements of a whole one."""
    part, start = own_part(tensor)
    part.copy_(whole.flatten()[start : start + len(part)])


def holds_buffers(tensors: Iterable[torch.Tensor]) -> bool:
    """Return whether this process reports the buffers: process 0 does, because every process has a copy of them."""
    return all(tensor.ds_zero_partition_rank == 0 for tensor in tensors if hasattr(tensor, "ds_zero_partition_rank"))


@contextmanager
def gathered(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Keep partitioned parameters whole during the block. All of the replica's processes must do this together."""
    partitioned: list[Any] = [parameter for parameter in parameters if is_partitioned(parameter)]
    # Those that an outer block holds stay whole until that ends.
    partitioned = [parameter for parameter in partitioned if HOLDER not in parameter.ds_active_sub_modules]
    try:
        for parameter in partitioned:
            parameter.ds_active_sub_modules.add(HOLDER)
            parameter.all_gather()
        yield
    finally:
        for parameter in partitioned:
            parameter.ds_active_sub_modules.discard(HOLDER)
            if parameter.ds_status.name == "AVAILABLE" and not parameter.ds_active_sub_modules:
                parameter.partition()
