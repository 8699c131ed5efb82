"""Lets several forwards take turns at each block, so that a block's weights are transferred once for all of them.

A *work* is a function that runs forwards, such as a pass. Each runs in a greenlet, a coroutine that can pause inside
the model's own `forward`. It pauses before each transformer block, until all others have reached that block. So two
works A and B run as: A block 0, B block 0, A block 1, B block 1, and so on. Their batches are never concatenated, so
each result has the same bits as if its forward ran alone.

All works share one model. So a work must make any change to it, such as a layer's perturbed `forward`, through
`own_state`, which undoes the change while other works run. Likewise it must wrap a module hook in `own_hook`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any

import torch
from greenlet import getcurrent, greenlet
from torch.utils._pytree import tree_leaves

from zoray.system import capture

_COPIES_WHILE_PAUSED = 4
_COPIES_WHILE_RUNNING = 64
"""Upper estimates of a forward's memory while it is paused and while it runs, in multiples of a block's input."""

_ABSENT = object()


class Work(greenlet):  # type: ignore[misc]
    """A function that can pause.

    Attributes:
        block: The block before which it has paused.
        input_bytes: Size of that block's inputs.
        is_last: Whether it is the last work to run its current block, which can then be freed.
        is_alone: Whether it is inside `alone`, and so does not pause.
        swaps: The `swap` function of each `own_state` context that it is in, the outermost first.
    """

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__()
        self.gr_context = copy_context()
        self._function = function
        self.result: Any = None
        self.block: object = None
        self.input_bytes = 0
        self.is_last = True
        self.is_alone = False
        self.swaps: list[Callable[[], None]] = []

    def run(self) -> None:
        self.result = self._function()

    def pause(self, block: object) -> None:
        self.block = block
        for swap in reversed(self.swaps):
            swap()
        try:
            self.parent.switch()
        finally:
            for swap in self.swaps:
                swap()


@torch.no_grad()
def take_turns[T](functions: Sequence[Callable[[], T]], room: int) -> list[T]:
    """Run functions interleaved, block by block, and return their results.

    It runs only as many of the first functions as fit into `room` bytes, but at least one. They run without gradients,
    because autograd's state belongs to the thread, which greenlets share. If one raises an error, all are ended.
    """
    begun: list[Work] = []
    try:
        for function in functions:
            begun.append(Work(function))
            begun[-1].switch()  # runs up to the first block
            largest = max(work.input_bytes for work in begun)
            if largest * (_COPIES_WHILE_PAUSED * (len(begun) + 1) + _COPIES_WHILE_RUNNING) >= room:
                break
        while paused := [work for work in begun if not work.dead]:
            at_block = [work for work in paused if work.block is paused[0].block]
            for work in at_block:
                work.is_last = work is at_block[-1]
                work.switch()  # runs this block, and pauses before the next
    finally:
        for work in begun:
            work.throw()  # unwinds paused work, and does nothing to work that has ended
    return [work.result for work in begun]


def is_taking_turns() -> bool:
    """Return whether the caller will pause before each block."""
    work = getcurrent()
    return isinstance(work, Work) and not work.is_alone


def is_before_first_block() -> bool:
    """Return whether the caller takes turns, and has not paused yet."""
    return is_taking_turns() and not getcurrent().input_bytes


def wait_for_turn(block: object, inputs: Any) -> None:
    """Pause until all other works have reached this block too. A weight store calls this before the block runs."""
    if not is_taking_turns():
        return
    size = getcurrent().input_bytes or sum(leaf.nbytes for leaf in tree_leaves(inputs) if torch.is_tensor(leaf))
    if capture.is_capturing():
        capture.pause(partial(_wait, block, size))
    else:
        _wait(block, size)


def _wait(block: object, input_bytes: int) -> None:
    work = getcurrent()
    work.input_bytes = work.input_bytes or input_bytes
    work.pause(block)


def is_last_turn() -> bool:
    """Return whether no other work needs the block that has just run."""
    return not is_taking_turns() or bool(getcurrent().is_last)


@contextmanager
def alone() -> Iterator[None]:
    """Pause once, and then run the context's forwards without pauses.

    It is for a cached result, such as the unperturbed loss: the first work computes all of it, and the others reuse it.
    """
    if not is_taking_turns():
        yield
        return
    work = getcurrent()
    work.pause(None)
    work.is_alone = True
    try:
        yield
    finally:
        work.is_alone = False


def own_hook(hook: Callable[..., None]) -> Callable[..., None]:
    """Wrap a module hook so that it fires only in the calling work's forwards, and not in those of other works."""
    if not is_taking_turns():
        return hook
    work = getcurrent()
    return lambda *arguments: hook(*arguments) if getcurrent() is work else None


@contextmanager
def own_state(swap: Callable[[], None]) -> Iterator[None]:
    """Within the context, change shared state so that only the calling work sees the change.

    Args:
        swap: Function that toggles between the original and the changed state. It is called on entry and on exit, and
            before and after each pause.
    """
    work = getcurrent()
    swaps = work.swaps if isinstance(work, Work) else []
    swap()
    swaps.append(swap)
    try:
        yield
    finally:
        swaps.pop()
        swap()


@contextmanager
def own_attributes(changes: Sequence[tuple[object, str, object]]) -> Iterator[None]:
    """Within the context, set attributes that only the calling work sees. A change is (instance, name, value)."""
    values = [value for _, _, value in changes]

    def swap() -> None:
        for index, (instance, name, _) in enumerate(changes):
            attributes = vars(instance)
            value = values[index]
            values[index] = attributes.pop(name, _ABSENT)
            if value is not _ABSENT:
                attributes[name] = value

    with own_state(swap):
        yield
