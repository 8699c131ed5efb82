"""CUDA graphs. A capture records each operation with its addresses and Python numbers, and a replay repeats just those.

As on a GPU, a capture refuses any wait for the device and leaves no result, a graph keeps none of the tensors alive
that it was given, and the graphs of a pool overwrite each other's memory, unless it was in use at their capture.
"""

import weakref
from typing import NamedTuple
from unittest.mock import patch

import torch
from torch._C import DisableTorchFunction
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_map, tree_map_only

from tests.support.imitated_cuda import streams
from tests.support.imitated_cuda.streams import current_stream, report, tally

_state = {"graph": None, "sync debug mode": "default"}


class _Address:
    """Where a tensor was, and in which shape."""

    def __init__(self, tensor):
        self.storage = weakref.ref(tensor.untyped_storage())
        self._form = tensor.dtype, tensor.storage_offset(), tensor.shape, tensor.stride()
        self._is_conjugate = tensor.is_conj()

    def tensor(self):
        dtype, *place = self._form
        storage = self.storage()
        if storage is None:
            report("graph: a replay uses memory that has been freed")
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        tensor = torch.empty(0, dtype=dtype).set_(storage, *place)
        return tensor.conj() if self._is_conjugate else tensor


class _Operation(NamedTuple):
    function: object
    arguments: tuple
    results: list


class _Pool:
    """The memory that the graphs have allocated.

    Attributes:
        held: What a tensor may still refer to. A graph that is captured meanwhile does not overwrite it.
        filled: What has values from a capture or a replay.
    """

    def __init__(self):
        self.held = weakref.WeakSet()
        self.filled = weakref.WeakSet()


def _is_held(storage):
    return torch._C._storage_Use_Count(storage._cdata) > 1  # Python's object for the storage counts too


class CUDAGraph:
    def capture_begin(self, pool, capture_error_mode):
        if current_stream() is streams.DEFAULT or capturing():
            raise RuntimeError("CUDA graphs must be captured on a non-default stream, and one at a time")
        self._pool = pool
        self._operations = []
        self._own = set()
        self._read = weakref.WeakSet()
        self._written = weakref.WeakSet()
        self._earlier_values = {}
        pool.held = weakref.WeakSet(filter(_is_held, pool.held))
        self._spared = pool.held.copy()
        _state["graph"] = self

    def capture_end(self):
        _state["graph"] = None
        with DisableTorchFunction(), _disable_current_modes():
            for storage, values in self._earlier_values.items():
                storage.copy_(values)
        self._earlier_values = {}
        self._pool.held |= self._own
        self._pool.filled |= self._own

    def will_change(self, tensors):
        """Keep the values of tensors that an operation changes. It runs only to tell the shapes of its results."""
        for storage in {tensor.untyped_storage() for tensor in tensors} - self._own - self._earlier_values.keys():
            if storage not in self._spared:  # the next segment's capture needs valid indices
                self._earlier_values[storage] = storage.clone()
            self._written.add(storage)

    def record(self, function, args, kwargs, results):
        """Note an operation. `results` has each of its new tensors, with its place among all that it returns."""

        def frozen(value):
            if not isinstance(value, torch.Tensor):
                return value
            if not hasattr(value.untyped_storage(), "imitated"):  # a number of the CPU is an argument of the kernel
                return value.clone()
            if value.untyped_storage() not in self._own:
                self._read.add(value.untyped_storage())
            return _Address(value)

        for _, tensor in results:
            self._own.add(tensor.untyped_storage())
            tensor.untyped_storage().imitated.reusing_stream = None
        if "empty" not in getattr(function, "__name__", ""):
            addresses = [(place, _Address(tensor)) for place, tensor in results]
            self._operations.append(_Operation(function, tree_map(frozen, (args, kwargs)), addresses))

    def replay(self):
        tally["kernels"] += 1
        tally["replays"] += 1
        pool = self._pool
        memories = ([storage.imitated for storage in own] for own in ([*self._read, *self._own], self._written))
        current_stream().launch("a graph's replay", *memories)
        with DisableTorchFunction(), _disable_current_modes(), torch.no_grad():
            for storage in {*pool.filled} - {*self._spared} | self._own:
                storage.fill_(0xFF)  # NaN in each dtype
            for function, arguments, results in self._operations:
                args, kwargs = tree_map_only(_Address, _Address.tensor, arguments)
                returned = function(*args, **kwargs)
                for place, address in results:
                    address.tensor().copy_(returned if isinstance(returned, torch.Tensor) else returned[place])
        pool.filled = (pool.filled & self._spared) | self._own | (self._written & self._spared)


def capturing():
    """Return the graph that is being captured, or None."""
    return _state["graph"]


def refuse_wait(name):
    """Fail as a wait for the device does during a capture. Only torch's own refusal lets the capture end."""
    if _state["sync debug mode"] != "error":
        report(f"graph: {name} waits for the device during a capture")
    raise RuntimeError("called a synchronizing CUDA operation")


def install():
    patch.multiple(
        torch.cuda,
        CUDAGraph=CUDAGraph,
        graph_pool_handle=_Pool,
        is_current_stream_capturing=lambda: capturing() is not None,
        set_sync_debug_mode=lambda mode: _state.update({"sync debug mode": mode}),
    ).start()
