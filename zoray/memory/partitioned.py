"""A sharded replica: connects its processes (NCCL for GPUs, gloo for CPUs), and reads their parts of parameters.

ZeRO-3 gives each of R processes the elements [rank P, (rank + 1) P) of every parameter, P = ceil(numel / R)
(Rajbhandari et al. 2020). The parameter itself is an empty tensor, except during its module's call. DeepSpeed adds
attributes such as `ds_shape` to it, so this module need not import DeepSpeed.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from torch import distributed

from zoray.directions.layout import shape_of as shape_of  # moved

_CONNECT_TIMEOUT = timedelta(minutes=10)
"""Other processes may still be importing their libraries."""

_TIMEOUT = timedelta(minutes=30)
"""Timeout of a collective. Another process may be uploading its part of a snapshot."""

_store: Any = distributed.TCPStore  # type: ignore[attr-defined]  # missing in torch's stubs

_USER = "zoray"
"""An entry among the modules that use a parameter. While there is one, DeepSpeed does not partition it."""


class Meeting:
    """The TCP store through which processes find each other. Process 0 keeps it open.

    Args:
        host: name or address of this machine.

    Attributes:
        place: the store's address, for `form`.
    """

    def __init__(self, host: str) -> None:
        listener = socket.create_server((host, 0))  # the store's own would listen on all interfaces
        port = listener.getsockname()[1]
        self._store: Any = _store(
            host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        self.place = f"{host}:{self._store.port}"


def form(place: str, rank: int, size: int, accelerator: bool) -> None:
    """Initialise torch.distributed as process `rank` of `size`; returns once all processes are connected.

    If a process dies, gloo raises an error in the others at once. With NCCL the others hang until the timeout, unless
    they are killed (`actors.fleet` does this).

    Args:
        place: the attribute of process 0's `Meeting`.
        accelerator: whether each process computes on a GPU, its current one.

    Raises:
        RuntimeError: a process is missing.
    """
    host, _, port = place.rpartition(":")
    store = _store(host, int(port), is_master=False, timeout=_CONNECT_TIMEOUT)
    backend = "nccl" if accelerator else "gloo"
    device = torch.device("cuda", torch.cuda.current_device()) if accelerator else None
    distributed.init_process_group(backend, store=store, rank=rank, world_size=size, device_id=device, timeout=_TIMEOUT)


def lost_touch(error: BaseException) -> bool:
    """Whether an error means that another process has died."""
    if isinstance(error, distributed.DistError):
        return True
    text = str(error)
    return isinstance(error, RuntimeError) and any(word in text for word in ("gloo/transport", "NCCL", "ProcessGroup"))


class Part(NamedTuple):
    """Elements start, start+1, ... of a tensor in row-major order, as a 1-D tensor."""

    values: torch.Tensor
    start: int


def is_partitioned(tensor: torch.Tensor | None) -> bool:
    """Whether this process holds only a part of the tensor."""
    return hasattr(tensor, "ds_tensor")


def own_part(tensor: Any) -> Part:
    """A view of the part of a tensor that this process holds; all of it if it is not partitioned.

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
    """Whether this process reports the buffers: process 0 does, because every process has a copy of them."""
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
