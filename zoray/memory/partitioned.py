"""The parts of parameters that one process of a sharded replica holds.

ZeRO-3 gives each of R processes the elements [rank P, (rank + 1) P) of every parameter, P = ceil(numel / R)
(Rajbhandari et al. 2020). The parameter itself is an empty tensor, except during its module's call. DeepSpeed adds
attributes such as `ds_shape` to it, so this module need not import DeepSpeed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

_USER = "zoray"
"""An entry among the modules that use a parameter. While there is one, DeepSpeed does not partition it."""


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


def holds_buffers(tensors: Iterable[torch.Tensor]) -> bool:
    """Return whether this process reports the buffers: process 0 does, because every process has a copy of them."""
    return all(tensor.ds_zero_partition_rank == 0 for tensor in tensors if hasattr(tensor, "ds_zero_partition_rank"))


@contextmanager
def gathered(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Keep partitioned parameters whole during the block. All of the replica's processes must do this together."""
    partitioned: list[Any] = [parameter for parameter in parameters if is_partitioned(parameter)]
    try:
        for parameter in partitioned:
            parameter.ds_active_sub_modules.add(_USER)
            parameter.all_gather()
        yield
    finally:
        for parameter in partitioned:
            parameter.ds_active_sub_modules.discard(_USER)
            if parameter.ds_status.name == "AVAILABLE" and not parameter.ds_active_sub_modules:
                parameter.partition()
