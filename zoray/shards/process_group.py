"""Connects the processes of a sharded replica through torch.distributed: NCCL for GPUs, gloo for the rest."""

from __future__ import annotations

import ctypes
import os
import socket
from datetime import timedelta
from functools import lru_cache
from typing import Any

import psutil
import torch
from torch import distributed, nn

from zoray.shards.base import is_partitioned
from zoray.shards.sweeps import Sweeps

_CONNECT_TIMEOUT = timedelta(minutes=10)
"""Wait for the other processes, which may still be importing their libraries."""

_COLLECTIVE_TIMEOUT = timedelta(minutes=30)
"""Wait in a collective, while another process may be uploading its part of a snapshot."""

PROCESSES = "zoray_processes"
"""Name of the attribute in which a module of a pipeline's model has the weight store."""

_TCPStore: Any = distributed.TCPStore  # type: ignore[attr-defined]  # missing in torch's stubs


class Rendezvous:
    """The TCP store through which processes find each other. Rank 0 keeps it open at `address`, on its own `host`."""

    def __init__(self, host: str) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family)  # the store's own would listen on all interfaces
        port = listener.getsockname()[1]
        self._store = _TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
        self.address = f"{host}:{self._store.port}"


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
    # By itself, gloo listens on the address of the host's name, which is often 127.0.1.1, and NCCL guesses.
    if interface := _interface_toward(host, int(port)):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")  # without "=", it is a prefix of names
    distributed.init_process_group(
        "nccl" if accelerator else "gloo",
        store=_TCPStore(host, int(port), is_master=False, timeout=_CONNECT_TIMEOUT),
        rank=rank,
        world_size=size,
        device_id=torch.device("cuda", torch.cuda.current_device()) if accelerator else None,
        timeout=_COLLECTIVE_TIMEOUT,
    )
    _host_group(distributed.group.WORLD)


def _interface_toward(host: str, port: int) -> str | None:
    """Return the name of the network interface whose address this machine uses to reach a host."""
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)  # chooses a route, and sends nothing
        own = probe.getsockname()[0]
    interfaces = psutil.net_if_addrs().items()
    return next((name for name, entries in interfaces if any(entry.address == own for entry in entries)), None)


@lru_cache(maxsize=1)
def _host_group(world: Any) -> Any:
    """Return a gloo group of the world's processes. NCCL would stage Python's values in the memory of the GPUs."""
    if "gloo" in distributed.get_backend():
        return world
    return distributed.new_group(backend="gloo", timeout=_COLLECTIVE_TIMEOUT)


class Shards(Sweeps):
    """The processes of the current torch.distributed world, which exchange the values that they must agree on."""

    def __init__(self) -> None:
        self.rank = distributed.get_rank()
        self.size = distributed.get_world_size()
        self._group = _host_group(distributed.group.WORLD)

    def total(self, part: int) -> int:
        """Return the sum of all processes' parts modulo 2^64: one all-reduce of eight bytes."""
        total = torch.tensor(ctypes.c_int64(part).value, dtype=torch.int64, device="cpu")
        distributed.all_reduce(total, group=self._group)
        return int(total) % 2**64

    def from_all[T](self, value: T) -> list[T]:
        values = [value] * self.size
        distributed.all_gather_object(values, value, group=self._group)
        return values


def processes_of(model: nn.Module) -> Sweeps:
    """Return the processes that must run each forward of a model together, for code that lacks its weight store."""
    if any(map(is_partitioned, model.parameters())):
        return Shards()
    return next((vars(module)[PROCESSES] for module in model.modules() if PROCESSES in vars(module)), Sweeps())


def peer_failed(error: BaseException) -> bool:
    """Return whether an error means that another process of the group has died."""
    if isinstance(error, distributed.DistError):
        return True
    text = str(error)
    return isinstance(error, RuntimeError) and any(word in text for word in ("gloo/transport", "NCCL", "ProcessGroup"))
