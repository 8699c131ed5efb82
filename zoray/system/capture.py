"""The capture of one function as CUDA graphs, with the work that the host must do between them.

A graph cannot hold a transfer from another process or from the disk. So a weight store *cuts* the capture before each
block, and names what each replay must do there. A replay then runs no Python of the model:

    segment (embeddings) | bring block 0 | segment (block 0) | bring block 1 | segment (block 1, head, loss)

With resident weights there is one segment. During a capture, a store moves nothing, and only shows its weights at the
addresses that they will have. So a capture involves no other process, and may fail in one alone.

Forwards that take turns (`shards.turns`) use the same memory between their pauses. So a segment that ends in a pause
*carries* all tensors that are still in use: it copies them out, and the next segment copies them back.
"""

from __future__ import annotations

import gc
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from zoray.system import pulse

_ALIGNMENT = 16
"""Bytes to which each carried tensor is aligned, so that it is copied in wide loads."""

Call = Callable[[Sequence[torch.Tensor]], Any]


class Pool:
    """The memory of all graphs. The allocator reuses a block only within the stream that has freed it."""

    def __init__(self) -> None:
        self.handle = torch.cuda.graph_pool_handle()
        self.stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        self.staging = torch.empty(0, dtype=torch.uint8, device="cpu")


@dataclass
class _Segment:
    """A graph, what the host does after it, and the bytes that must outlast a pause there."""

    graph: torch.cuda.CUDAGraph
    actions: list[Callable[[], None]] = field(default_factory=list)
    pauses: bool = False
    carried: torch.Tensor | None = None


class Graph:
    """A function that is captured on inputs which it keeps.

    Args:
        pauses: Whether the function may call `pause`.
    """

    def __init__(self, call: Call, inputs: list[torch.Tensor], pool: Pool, pauses: bool = False) -> None:
        self._inputs = as_bytes(inputs)
        with _experts_as_eagerly(), _Capture(pool, inputs).running(pauses) as self._segments:
            self._outputs = tree_map_only(torch.Tensor, torch.Tensor.contiguous, call(inputs))
        self._of_outputs = as_bytes(self._outputs)

    def replay(self, inputs: list[torch.Tensor], disturbing: list[torch.Tensor] | None = None) -> Any:
        """Return a copy of the outputs, because the pool's other graphs overwrite them.

        Args:
            disturbing: Other inputs, on which the first segment runs in each pause, as another forward would.
        """
        torch._foreach_copy_(self._inputs, as_bytes(inputs))
        for segment in self._segments:
            pulse.advance()
            segment.graph.replay()
            own = None if segment.carried is None else segment.carried.clone()
            if own is not None and disturbing:
                torch._foreach_copy_(self._inputs, as_bytes(disturbing))
                self._segments[0].graph.replay()
            for action in segment.actions:
                action()
            if own is not None and segment.carried is not None:
                segment.carried.copy_(own)
        copies = tree_map_only(torch.Tensor, torch.empty_like, self._outputs)
        torch._foreach_copy_(as_bytes(copies), self._of_outputs)
        return copies


def as_bytes(values: Any) -> list[torch.Tensor]:
    """Return the tensors among some values as bytes. One launch copies a list only if it has one dtype."""
    tensors = [leaf for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor)]
    return [tensor.contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8) for tensor in tensors]


def _experts_as_eagerly() -> AbstractContextManager[object]:
    """Hide the capture from transformers, which would give a mixture of experts kernels with other bits."""
    return patch("transformers.integrations.moe.is_cuda_stream_capturing", lambda: False, create=True)


def is_capturing() -> bool:
    """Return whether this thread's kernels are recorded, and do not run."""
    return _thread.capture is not None


def in_replays(action: Callable[[], None]) -> None:
    """During a capture, let each replay call a function at the next `cut`, or at its end."""
    if _thread.capture is not None:
        _thread.capture.segments[-1].actions.append(action)


def repeated(action: Callable[[], None]) -> None:
    """Call a function now, and `in_replays`. During a capture, it must launch nothing."""
    in_replays(action)
    action()


def pause(action: Callable[[], None]) -> None:
    """Do what `in_replays` does, for a function during which other graphs are replayed. A `cut` must follow at once."""
    assert _thread.capture is not None
    _thread.capture.segments[-1].pauses = True
    in_replays(action)


def cut() -> None:
    """During a capture, begin a new segment. Its kernels run after all actions that have been named so far."""
    if _thread.capture is not None:
        _thread.capture.cut()


def staged(like: torch.Tensor) -> torch.Tensor:
    """Return memory in a tensor's form, through which values cross the next `cut`. All graphs share it."""
    assert _thread.capture is not None
    return _thread.capture.staged(like.nbytes).view(like.dtype).view(like.shape)


class _Capture(TorchFunctionMode):
    """A capture that is under way. As a mode, it notes the memory that the function allocates."""

    def __init__(self, pool: Pool, inputs: list[torch.Tensor]) -> None:
        self.segments: list[_Segment] = []
        self._pool = pool
        self._device = inputs[0].device
        self._in_use = WeakSet(tensor.untyped_storage() for tensor in inputs)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for tensor in result if isinstance(result, tuple | list) else (result,):
            if isinstance(tensor, torch.Tensor) and tensor.is_cuda:
                storage = tensor.untyped_storage()
                given = (value for value in (*args, *(kwargs or {}).values()) if isinstance(value, torch.Tensor))
                if all(other.untyped_storage() is not storage for other in given):
                    self._in_use.add(storage)
        return result

    @contextmanager
    def running(self, pauses: bool) -> Iterator[list[_Segment]]:
        """Record the block's kernels. `torch.cuda.graph` would first empty the caches, which takes as long again."""
        collects = gc.isenabled()
        one_thread = torch.autograd.set_multithreading_enabled(False)  # only the thread that began a graph may end it
        with one_thread, torch.cuda.stream(self._pool.stream), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Synchronization debug mode|The CUDA Graph is empty")
            self._begin()
            gc.disable()  # it could free an object of CUDA, which a capture forbids
            _thread.capture = self
            try:
                with self if pauses else nullcontext():
                    yield self.segments
            finally:
                _thread.capture = None
                if collects:
                    gc.enable()
                self._end()

    def cut(self) -> None:
        segment = self.segments[-1]
        storages = [storage for storage in self._in_use if storage.nbytes()] if segment.pauses else []
        kept = [torch.empty(0, dtype=torch.uint8, device=self._device).set_(storage) for storage in storages]
        if kept:
            *starts, size = accumulate((-(-len(own) // _ALIGNMENT) * _ALIGNMENT for own in kept), initial=0)
            segment.carried = carried = self.staged(size)
            places = [carried[start : start + len(own)] for start, own in zip(starts, kept, strict=True)]
            torch._foreach_copy_(places, kept)
        self._end()
        self._begin()
        if kept:
            torch._foreach_copy_(kept, places)

    def staged(self, size: int) -> torch.Tensor:
        pool = self._pool
        if size > len(pool.staging):  # earlier graphs keep the smaller one
            pool.staging = torch.empty(1 << (size - 1).bit_length(), dtype=torch.uint8, device=self._device)
            self._in_use.discard(pool.staging.untyped_storage())
        return pool.staging[:size]

    def _begin(self) -> None:
        self.segments.append(_Segment(torch.cuda.CUDAGraph()))
        self.segments[-1].graph.capture_begin(self._pool.handle, capture_error_mode="thread_local")
        # A wait then raises before it reaches the driver, which would leave the capture unable to end.
        torch.cuda.set_sync_debug_mode("error")

    def _end(self) -> None:
        torch.cuda.set_sync_debug_mode("default")
        self.segments[-1].graph.capture_end()


class _Thread(threading.local):
    capture: _Capture | None = None


_thread = _Thread()
