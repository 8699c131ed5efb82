"""Sends tensors from one shard to another over gloo, in order, through buffers in the host's memory.

The thread that computes makes one copy of a tensor: into a buffer, or out of one. On a GPU it waits for neither. Within
`in_background`, other threads do the rest. They find equal rows, which travel once: below the first trained layer, all
directions have the same.
"""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from queue import SimpleQueue
from typing import Any, NamedTuple

import torch
import xxhash
from torch import distributed

from zoray.shards.pipeline.cuts import MESSAGES_UNDER_WAY
from zoray.shards.waits import Waits
from zoray.system.devices import upload

_END = "end"
"""The note of the last message within `in_background`."""

_TIMEOUT = timedelta(days=365)
"""In place of the group's timeout: a neighbor may send nothing until a sweep ends. The watchdog finds stalls."""

_NOTHING = torch.empty(0, device="cpu")


class OutOfStep(distributed.DistError):
    """Two shards have run different forwards. Like the death of one, this ends their replica."""

    def __init__(self, text: str = "the shards of a pipeline are out of step") -> None:
        super().__init__(text)


class _Buffer:
    """Host memory that serves one message after another. For a GPU it is pinned, so that copies run in its stream."""

    def __init__(self, is_pinned: bool) -> None:
        self._is_pinned = is_pinned
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._copied: Any = None

    def tensor(self, shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
        """Return the first bytes as a tensor. If there are too few, the buffer grows and loses its contents."""
        size = torch.Size(shape).numel() * dtype.itemsize
        if size > len(self._memory):
            capacity = 1 << (size - 1).bit_length()  # a page that is never written takes no memory, unless it is pinned
            with torch.inference_mode(False):  # or it could be written only in that mode
                self._memory = torch.empty(capacity, dtype=torch.uint8, device="cpu", pin_memory=self._is_pinned)
        return self._memory[:size].view(dtype).view(*shape)

    def note_copy(self) -> None:
        """Note that a copy to or from the buffer has been launched."""
        if self._is_pinned:
            self._copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
            self._copied.record()

    def wait_for_copy(self) -> None:
        """Wait until the host may touch the buffer."""
        if self._copied is not None:
            self._copied.synchronize()


class _Parcel(NamedTuple):
    """A message in a buffer.

    Attributes:
        copies: After its arrival, for each row of the tensor, its place among the `rows`.
        seconds: The time that those took to arrive.
    """

    buffer: _Buffer
    rows: torch.Tensor
    note: Any
    copies: Sequence[int] = ()
    seconds: float = 0.0


class _Line:
    """The messages between the thread that computes and the two that serve a neighbor. Each has a place in `room`."""

    def __init__(self) -> None:
        self.outbox = SimpleQueue[_Parcel]()
        self.inbox = SimpleQueue[_Parcel | Exception]()
        self.room_to_send = threading.Semaphore(MESSAGES_UNDER_WAY)
        self.room_to_receive = threading.Semaphore(MESSAGES_UNDER_WAY)
        self.send_error: Exception | None = None


class Channel:
    """This shard's connections to the others of a gloo group.

    Attributes:
        received: Bytes that have arrived so far.
        waits: The time for which the device has waited for other shards.
        link_seconds: The time for which this process has waited for bytes that were on their way.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        self.received = 0
        self.waits = Waits(device)
        self.link_seconds = 0.0
        self._group = group
        self._device = device
        self._lines: dict[int, _Line] = {}
        self._free = deque[_Buffer]()

    def send(self, rank: int, values: torch.Tensor | None, note: object = None) -> None:
        """Send a copy of a tensor, and a note that JSON can hold. Within `in_background`, do not wait for the link."""
        line = self._lines.get(rank)
        if line:
            with self.waits.timed():
                line.room_to_send.acquire()
            if line.send_error:
                raise line.send_error
        values = _NOTHING if values is None else values.detach()
        buffer = self._take_buffer()
        rows = buffer.tensor(values.shape, values.dtype)
        if values.numel():
            if values.is_cpu:  # no stream puts this copy behind the GPU's last one
                buffer.wait_for_copy()
            rows.copy_(values, non_blocking=True)
        buffer.note_copy()
        if line:
            line.outbox.put(_Parcel(buffer, rows, note))
        else:
            with self.waits.timed():
                self._write(rank, _Parcel(buffer, rows, note))

    def receive(self, rank: int) -> tuple[torch.Tensor, Any]:
        """Return the next tensor of a shard, in new and aligned memory on the device, and its note."""
        line = self._lines.get(rank)
        started = time.perf_counter()
        with self.waits.timed():
            parcel = line.inbox.get() if line else self._read(rank)
        if isinstance(parcel, Exception):
            raise parcel
        self.link_seconds += min(parcel.seconds, time.perf_counter() - started)
        self.received += parcel.rows.nbytes
        values = parcel.rows.to(self._device, non_blocking=True)
        parcel.buffer.note_copy()
        if values.is_cpu or len(parcel.copies) > len(values):
            values = values.index_select(0, upload(parcel.copies, self._device))
        self._free.append(parcel.buffer)
        if line:
            line.room_to_receive.release()
        return values, parcel.note

    @contextmanager
    def in_background(self, ranks: Sequence[int]) -> Iterator[None]:
        """Let threads exchange the messages with these shards while this one computes.

        Those shards must enter the context too. After an error within it, the channel cannot be used again.
        """
        self._lines = {rank: _Line() for rank in ranks}
        threads = [self._serve(job, rank) for rank in ranks for job in (self._write_to_end, self._read_to_end)]
        yield
        for rank in ranks:
            self.send(rank, None, _END)
        if any(self.receive(rank)[1] != _END for rank in ranks):
            raise OutOfStep
        for thread in threads:
            thread.join()
        lines, self._lines = self._lines, {}
        for line in lines.values():
            if line.send_error:
                raise line.send_error

    def _serve(self, job: Callable[[int, _Line], None], rank: int) -> threading.Thread:
        line = self._lines[rank]

        def run() -> None:
            # Each thread begins on the first GPU, and pinning would open a context there.
            if self._device.type == "cuda":
                torch.cuda.set_device(self._device)
            job(rank, line)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def _write_to_end(self, rank: int, line: _Line) -> None:
        note = None
        while note != _END:
            parcel = line.outbox.get()
            note = parcel.note
            try:
                if line.send_error is None:
                    self._write(rank, parcel)
            except Exception as error:  # the other shard has died
                line.send_error = error
            line.room_to_send.release()

    def _read_to_end(self, rank: int, line: _Line) -> None:
        note = None
        try:
            while note != _END:
                line.room_to_receive.acquire()  # gloo sends only what is asked for
                parcel = self._read(rank)
                note = parcel.note
                line.inbox.put(parcel)
        except Exception as error:  # the other shard has died
            line.inbox.put(error)

    def _write(self, rank: int, parcel: _Parcel) -> None:
        parcel.buffer.wait_for_copy()
        rows, copies = distinct_rows(parcel.rows)
        header = json.dumps([rows.shape, str(rows.dtype).removeprefix("torch."), copies, parcel.note]).encode()
        parts = [torch.tensor([len(header)], device="cpu"), torch.frombuffer(bytearray(header), dtype=torch.uint8)]
        for part in (*parts, _as_bytes(rows)) if rows.numel() else parts:
            _wait(distributed.isend(part, rank, self._group))
        self._free.append(parcel.buffer)

    def _read(self, rank: int) -> _Parcel:
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._fill(size, rank)
        header = torch.empty(int(size), dtype=torch.uint8, device="cpu")
        self._fill(header, rank)
        shape, dtype, copies, note = json.loads(header.numpy().tobytes())
        buffer = self._take_buffer()
        buffer.wait_for_copy()
        rows = buffer.tensor(shape, getattr(torch, dtype))
        started = time.perf_counter()
        if rows.numel():
            self._fill(_as_bytes(rows), rank)
        return _Parcel(buffer, rows, note, copies, time.perf_counter() - started)

    def _fill(self, tensor: torch.Tensor, rank: int) -> None:
        _wait(distributed.irecv(tensor, rank, self._group))

    def _take_buffer(self) -> _Buffer:
        try:
            return self._free.pop()
        except IndexError:
            return _Buffer(is_pinned=self._device.type == "cuda")


def distinct_rows(rows: torch.Tensor) -> tuple[torch.Tensor, list[int]]:
    """Move the distinct rows of a contiguous CPU tensor to its front. Return them, and each row's place among them."""
    if len(rows) < 2:
        return rows, [0] * len(rows)
    places: dict[bytes, int] = {}
    copies = []
    raw = _as_bytes(rows).view(len(rows), -1).numpy()
    for number, row in enumerate(raw):
        known = len(places)
        copies.append(places.setdefault(xxhash.xxh3_128_digest(row.data), known))
        if copies[-1] == known < number:
            raw[known] = row
    return rows[: len(places)], copies


def _wait(transfer: Any) -> None:
    transfer.wait(_TIMEOUT)


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.view(-1).view(torch.uint8)
