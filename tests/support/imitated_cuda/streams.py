"""CUDA's streams and events. Work runs at once, and torch's sanitizer tells whether a GPU must keep its order."""

import itertools
import threading
import time
import traceback
from collections import Counter, defaultdict
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch.cuda import _sanitizer

faults = {}
"""The stack at which each fault has first happened, by its description. A self-check would catch an exception."""

tally = Counter()
"""Numbers of the device's `kernels` and of `replays` among them, of the host's `waits`, and of `uploaded` bytes."""

_handler = _sanitizer.EventHandler()
_lock = threading.RLock()
_ids = itertools.count(1)
_thread = threading.local()
_freed = []


def report(fault):
    if fault not in faults:
        faults[fault] = "".join(traceback.format_stack(limit=20))


def _tell(happening, *ids):
    with _lock:
        _reuse_freed_memory()
        getattr(_handler, f"_handle_{happening}")(*ids)


class Event:
    def __init__(self, enable_timing=False, blocking=False):
        self.id = next(_ids)
        self._has_timing = enable_timing
        _tell("event_creation", self.id)

    def record(self, stream=None):
        _tell("event_record", self.id, (stream or current_stream()).id)
        self._time = time.perf_counter()

    def query(self):
        return True

    def elapsed_time(self, end):
        assert self._has_timing and end._has_timing
        return 1000 * (end._time - self._time)

    def synchronize(self):
        _tell("event_synchronization", self.id)


class Stream:
    def __init__(self, device=None):
        self.id = next(_ids)
        _tell("stream_creation", self.id)

    def record_event(self):
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event):
        _tell("event_wait", event.id, self.id)

    def wait_stream(self, other):
        self.wait_event(other.record_event())

    def synchronize(self):
        _tell("stream_synchronization", self.id)

    def launch(self, name, read, written):
        """Note an operation on some `Memory`. None stands for pageable memory, which no stream uses later."""
        written = {memory.id for memory in written if memory}
        with _lock:
            _reuse_freed_memory()
            _check(self, name, {memory.id for memory in read if memory} - written, written)


class Memory:
    """An allocation on the device, or a pinned one on the host.

    Attributes:
        reusing_stream: The stream that may overwrite it as soon as it is freed, or None if the allocator waits.
    """

    def __init__(self, on_device):
        self.id = next(_ids)
        self.on_device = on_device
        self.reusing_stream = current_stream() if on_device else None
        _handler.tensors_accessed.create_tensor(self.id, None)

    def __del__(self):
        _freed.append((self.id, self.reusing_stream))  # the garbage collector may have interrupted the sanitizer


def _reuse_freed_memory():
    while _freed:
        memory, stream = _freed.pop()
        if stream:
            _check(stream, "the reuse of freed memory", set(), {memory})
        _handler.tensors_accessed.delete_tensor(memory)


def _check(stream, name, read, written):
    for race in _handler._handle_kernel_launch(stream.id, read, written, set(), name, defaultdict(list)):
        report(f"race: {name} does not wait for {race.previous_access.operator}")


DEFAULT = Stream()
HOST = Stream()
"""What the CPU does with pinned memory."""


def current_stream(device=None):
    return getattr(_thread, "stream", DEFAULT)


@contextmanager
def _using(stream):
    before = current_stream()
    _thread.stream = stream or before
    try:
        yield
    finally:
        _thread.stream = before


def install():
    # The sanitizer would walk the stack at each operation, which takes longer than all the rest.
    no_stack = SimpleNamespace(extract=lambda *_, **__: [])
    _sanitizer.traceback = SimpleNamespace(StackSummary=no_stack, walk_stack=lambda _: ())
    patch.multiple(
        torch.cuda,
        Stream=Stream,
        Event=Event,
        stream=_using,
        current_stream=current_stream,
        default_stream=lambda device=None: DEFAULT,
        synchronize=lambda device=None: _tell("device_synchronization"),
    ).start()
