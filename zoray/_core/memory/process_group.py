"""Connects the processes of a sharded replica through torch.distributed: NCCL for GPUs, gloo for CPUs."""

from __future__ import annotations

import socket
from datetime import timedelta
from typing import Any

import torch
from torch import distributed

from zoray._core.lookup.old_names import old_arguments, old_members

_CONNECT_TIMEOUT = timedelta(minutes=10)
"""Wait for the other processes, which may still be importing their libraries."""

_COLLECTIVE_TIMEOUT = timedelta(minutes=30)
"""Wait in a collective, while another process may be uploading its part of a snapshot."""

_TCPStore: Any = distributed.TCPStore  # type: ignore[attr-defined]  # missing in torch's stubs


@old_members(place="address")
class Rendezvous:
    """The TCP store through which processes find each other. Rank 0 keeps it open at `address`, on its own `host`."""

    def __init__(self, host: str) -> None:
        listener = socket.create_server((host, 0))  # the store's own would listen on all interfaces
        port = listener.getsockname()[1]
        self._store = _TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
        self.address = f"{host}:{self._store.port}"


@old_arguments(place="address")
def join_process_group(address: str, rank: int, size: int, accelerator: bool) -> None:
    """Initialize torch.distributed as process `rank` of `size`. Return once all processes are connected.

    If a process dies, gloo raises an error in the others at once. With NCCL the others hang until the timeout, unless
    they are killed, as the coordinator does.

    Args:
        address: Address of rank 0's `Rendezvous`.
        accelerator: Whether each process computes on a GPU, its current one.

    Raises:
        RuntimeError: A process is missing.
    """
    host, _, port = address.rpartition(":")
    distributed.init_process_group(
        "nccl" if accelerator else "gloo",
        store=_TCPStore(host, int(port), is_master=False, timeout=_CONNECT_TIMEOUT),
        rank=rank,
        world_size=size,
        device_id=torch.device("cuda", torch.cuda.current_device()) if accelerator else None,
        timeout=_COLLECTIVE_TIMEOUT,
    )


def peer_failed(error: BaseException) -> bool:
    """Return whether an error means that another process of the group has died."""
    if isinstance(error, distributed.DistError):
        return True
    text = str(error)
    return isinstance(error, RuntimeError) and any(word in text for word in ("gloo/transport", "NCCL", "ProcessGroup"))
