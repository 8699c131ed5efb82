"""All-gathers sharded parameters, with one transfer for a whole transformer block, which can be prefetched.

A block's weights go through three buffers:

1. `Bundle.parts` has this process's shards of all the block's parameters, contiguously.
2. The *inbox* receives the `parts` of all processes, one row for each.
3. `Bundle.buffer` has the whole parameters, which `unpack` assembles from these rows.

The inbox is free again once a block is unpacked, so the next block arrives there while this one computes. For CUDA
graphs, the blocks alternate between two buffers that stay.

On GPUs, the order of streams rests on two documented rules of `torch.distributed`. A collective begins after the work
that is queued on the current stream, and `wait` makes the current stream wait for the collective.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import distributed

from zoray.shards.base import GPU_ALIGNMENT, HOLDER
from zoray.shards.waits import Waits
from zoray.system.capture import is_capturing


class Bundle:
    """Parameters that are gathered in one transfer. Their shards (DeepSpeed's `ds_tensor`) become views of `parts`.

    Attributes:
        parts: This process's shards of all parameters, as bytes.
        buffer: The bytes of the whole parameters, or None while they are not gathered.
    """

    def __init__(self, parameters: Sequence[Any], pinned: bool) -> None:
        self.parameters = parameters
        self.buffer: torch.Tensor | None = None
        self._sizes = [parameter.ds_tensor.nbytes for parameter in parameters]
        self._starts = [0, *accumulate(GPU_ALIGNMENT * math.ceil(size / GPU_ALIGNMENT) for size in self._sizes[:-1])]
        total = self._starts[-1] + self._sizes[-1]
        self.parts = torch.zeros(total, dtype=torch.uint8, device=parameters[0].ds_tensor.device, pin_memory=pinned)
        for parameter, place in zip(parameters, self._places(self.parts), strict=True):
            parameter.ds_tensor.data = place.view(parameter.ds_tensor.dtype).copy_(parameter.ds_tensor)

    @property
    def is_whole(self) -> bool:
        return self.buffer is not None

    def holds(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor is a view of this bundle's gathered parameters."""
        if self.buffer is None or tensor.layout != torch.strided:
            return False
        return tensor.untyped_storage().data_ptr() == self.buffer.untyped_storage().data_ptr()

    def unpack(self, rows: Sequence[torch.Tensor], buffer: torch.Tensor) -> None:
        """Assemble whole parameters in `buffer` from `rows`, which are the `parts` of each process by rank."""
        places = self._places(buffer, len(rows))
        for place, *parts in zip(places, *map(self._places, rows), strict=True):
            torch.cat(parts, out=place)

    def show(self, buffer: torch.Tensor, processes: int) -> None:
        """Make the parameters views of an unpacked buffer. DeepSpeed leaves them alone until `hide`."""
        self.buffer = buffer
        for parameter, place in zip(self.parameters, self._places(buffer, processes), strict=True):
            parameter.data = place.view(parameter.ds_tensor.dtype)[: parameter.ds_numel].view(parameter.ds_shape)
            parameter.ds_status = type(parameter.ds_status).AVAILABLE
            parameter.ds_active_sub_modules.add(HOLDER)

    def hide(self) -> None:
        """Release the gathered parameters, which become empty tensors. Tensors detached from them keep their values."""
        self.buffer = None
        for parameter in self.parameters:
            parameter.data = torch.empty(0, dtype=parameter.dtype, device=parameter.device)
            parameter.ds_status = type(parameter.ds_status).NOT_AVAILABLE
            parameter.ds_active_sub_modules.discard(HOLDER)

    def _places(self, buffer: torch.Tensor, processes: int = 1) -> list[torch.Tensor]:
        spans = zip(self._starts, self._sizes, strict=True)
        return [buffer[processes * start : processes * (start + size)] for start, size in spans]


class Gatherer:
    """Gathers bundles. All processes must ask for the same ones in the same order.

    Args:
        blocks: The bundles that go through the inbox.

    Attributes:
        received: Number of bytes from other processes so far.
        waits: The time spent waiting for them.
        by_broadcasts: Whether to use one broadcast from each process in place of an all-gather. It is set on CPUs,
            where gloo's all-gather makes extra copies, and is 3 times slower.
    """

    def __init__(self, blocks: Sequence[Bundle], device: torch.device) -> None:
        self.received = 0
        self.waits = Waits(device)
        self.by_broadcasts = device.type == "cpu"
        self._rank = distributed.get_rank()
        self._size = distributed.get_world_size()
        self._device = device
        self._inbox = self._new(self._size * max((len(block.parts) for block in blocks), default=0))
        self._blocks = blocks
        self._fixed: dict[Bundle, torch.Tensor] = {}
        self._spare = deque[torch.Tensor](maxlen=2)
        self._arriving: Bundle | None = None
        self._rows: list[torch.Tensor] = []
        self._transfers: list[Any] = []
        # Offloaded shards are copied to the GPU in a stream of their own, so that the copy overlaps with computation.
        self._stream: Any = torch.cuda.Stream(device) if device.type == "cuda" else None  # type: ignore[no-untyped-call]

    def keep_addresses(self, singles: Sequence[Bundle]) -> None:
        """From now on, gather each block and each of these bundles of one parameter into the same memory."""
        if self._fixed:
            return
        buffers = [torch.empty_like(self._inbox) for _ in self._blocks[:2]]
        self._fixed = {block: buffers[number % 2] for number, block in enumerate(self._blocks)}
        self._fixed |= {single: self._new(self._size * len(single.parts)) for single in singles}

    def prefetch(self, block: Bundle) -> None:
        """Begin a block's transfer into the inbox, unless it has begun."""
        if self._arriving is not block and not is_capturing():
            self._begin(block, self._inbox)

    def gather(self, block: Bundle) -> None:
        """Wait for a block's transfer, and unpack it into its parameters."""
        buffer = self._fixed.get(block)
        if buffer is None or any(other.buffer is buffer for other in self._blocks):  # sampling holds all blocks
            if is_capturing():
                raise RuntimeError("the model needs more than two blocks at once")
            buffer = self._buffer(self._size * len(block.parts))
        if not is_capturing():
            self.prefetch(block)
            block.unpack(self.finish(), buffer)
        block.show(buffer, self._size)

    def gather_single(self, single: Bundle) -> None:
        """Gather a bundle of one parameter, such as an embedding, straight into its buffer: it needs no unpacking."""
        buffer = self._fixed[single] if single in self._fixed else self._new(self._size * len(single.parts))
        self._begin(single, buffer)
        buffer.view(self._size, len(single.parts))[self._rank].copy_(self.finish()[self._rank])
        single.show(buffer, self._size)

    def finish(self) -> list[torch.Tensor]:
        """Wait for the current transfer, if there is one, and return the `parts` of each process by rank."""
        rows = self._rows
        self._rows = []
        self._arriving = None
        while self._transfers:
            with self.waits.timed():
                self._transfers.pop(0).wait()
        return rows

    def synchronize(self) -> None:
        """Wait until the GPU has read the offloaded shards, so that the host may write to them."""
        if self._stream is not None:
            self._stream.synchronize()

    def _begin(self, bundle: Bundle, target: torch.Tensor) -> None:
        self.finish()
        width = len(bundle.parts)
        target = target[: self._size * width]
        rows = list(target.view(self._size, width).unbind())
        if self.by_broadcasts:
            rows[self._rank] = bundle.parts
            self._transfers = [distributed.broadcast(row, rank, async_op=True) for rank, row in enumerate(rows)]
        else:
            if self._stream is not None:  # wait for updates of the shards, and for the previous block's `unpack`
                self._stream.wait_stream(torch.cuda.current_stream(self._device))
            # torch 2.11 has only the second name, which 2.13 warns of.
            gather = getattr(distributed, "all_gather_single", distributed.all_gather_into_tensor)
            with torch.cuda.stream(self._stream):
                own = rows[self._rank].copy_(bundle.parts, non_blocking=True)
                self._transfers = [gather(target, own, async_op=True)]
        self._rows = rows
        self._arriving = bundle
        self.received += (self._size - 1) * width

    def _buffer(self, size: int) -> torch.Tensor:
        """Return memory for a gathered block. It is reused only after its last view is gone: autograd may hold one."""
        if self._device.type != "cpu":  # the caching allocator does that
            return self._new(size)
        memory = self._spare.pop() if self._spare else torch.empty_like(self._inbox)
        array = memory.numpy()
        weakref.finalize(array, self._spare.append, memory)
        return torch.from_numpy(array)

    def _new(self, size: int) -> torch.Tensor:
        return torch.empty(size, dtype=torch.uint8, device=self._device)
