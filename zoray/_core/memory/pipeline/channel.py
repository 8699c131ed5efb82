"""Sends tensors from one shard to another over gloo, in order. Those of a GPU go through the host's memory."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

import torch
import xxhash
from safetensors.torch import load, save
from torch import distributed

from zoray._core.memory.waits import Waits

Message = Mapping[str, torch.Tensor]


class Channel:
    """This shard's connections to the others of a gloo group.

    Attributes:
        received: Bytes that have arrived so far.
        waits: The time for which the device has waited for other shards.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        self.received = 0
        self.waits = Waits(device)
        self._group = group
        self._inboxes: dict[int, SimpleQueue[bytes | Exception]] = {}
        self._sending: dict[int, list[Any]] = {}

    def send(self, rank: int, message: Message) -> None:
        """Send a copy of some tensors. Within `receiving_ahead`, return while they are still on their way."""
        data = save({name: tensor.detach().cpu().contiguous() for name, tensor in message.items()})
        payload = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        parts = (torch.tensor([len(data)], device="cpu"), payload)
        self._finish_sending(rank)
        self._sending[rank] = [distributed.isend(part, rank, self._group) for part in parts]
        if rank not in self._inboxes:
            self._finish_sending(rank)

    def receive(self, rank: int) -> Message:
        """Return the next message of a shard, on the CPU."""
        with self.waits.timed():
            data = self._inboxes[rank].get() if rank in self._inboxes else self._read(rank)
        if isinstance(data, Exception):
            raise data
        self.received += len(data)
        return load(data)

    @contextmanager
    def receiving_ahead(self, ranks: list[int]) -> Iterator[None]:
        """Let threads take the messages of these shards while this one computes. gloo sends only what is asked for.

        Those shards must enter the context too. After an error within it, the channel cannot be used again.
        """
        self._inboxes = {rank: SimpleQueue() for rank in ranks}
        for rank, inbox in self._inboxes.items():
            threading.Thread(target=self._read_to_end, args=(rank, inbox), daemon=True).start()
        yield
        for rank in ranks:
            self.send(rank, {})
            self._finish_sending(rank)
        if any(self.receive(rank) for rank in ranks):
            raise OutOfStep
        self._inboxes = {}

    def _finish_sending(self, rank: int) -> None:
        with self.waits.timed():
            for transfer in self._sending.pop(rank, ()):
                transfer.wait()

    def _read(self, rank: int) -> bytes:
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        distributed.recv(size, rank, self._group)
        payload = torch.empty(int(size), dtype=torch.uint8, device="cpu")
        distributed.recv(payload, rank, self._group)
        return payload.numpy().tobytes()

    def _read_to_end(self, rank: int, inbox: SimpleQueue[bytes | Exception]) -> None:
        end = save({})
        data = b""
        try:
            while data != end:
                data = self._read(rank)
                inbox.put(data)
        except Exception as error:  # the other shard has died
            inbox.put(error)


class OutOfStep(distributed.DistError):
    """Two shards have run different forwards. Like the death of one, this ends their replica."""

    def __init__(self, text: str = "the shards of a pipeline are out of step") -> None:
        super().__init__(text)


def distinct_rows(tensor: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return a message with each distinct row once. Below the first trained layer, all directions have equal rows."""
    rows = tensor.detach().cpu().contiguous()
    firsts: dict[bytes, int] = {}
    raw = rows.view(len(rows), -1).view(torch.uint8).numpy()
    sources = [firsts.setdefault(xxhash.xxh3_128_digest(row.data), number) for number, row in enumerate(raw)]
    distinct, copies = torch.tensor(sources, device="cpu").unique(return_inverse=True)  # type: ignore[no-untyped-call]
    return {"rows": rows[distinct] if len(distinct) < len(rows) else rows, "copies": copies}


def all_rows(message: Message, device: torch.device) -> torch.Tensor:
    """Return the tensor of `distinct_rows`, in new and aligned memory on a device."""
    return message["rows"].to(device).index_select(0, message["copies"].to(device))
