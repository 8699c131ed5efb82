"""Notices an `async` reward that awaits its completions one after another."""

from __future__ import annotations

import asyncio
import types
from collections import Counter
from collections.abc import Callable, Coroutine, Generator
from typing import Any

_FEWEST_TURNS = 3
"""Turns of a loop below which it may well be a retry."""


class SerialAwaits:
    """Counts how often each `await` of the user's code waits in one call.

    Attributes:
        place: The function and the line of an `await` that has waited for each completion, or an empty text.
    """

    def __init__(self) -> None:
        self.place = ""

    @types.coroutine
    def watch(self, call: Callable[[], Coroutine[Any, Any, Any]], completions: int) -> Generator[Any, Any, Any]:
        """Await a call that gets this number of completions, and return its result."""
        coroutine = call()
        turns = Counter[tuple[Any, int]]()
        awaited: dict[Any, object] = {}
        other_tasks = len(asyncio.all_tasks())
        is_concurrent = False
        interruption: BaseException | None = None
        try:
            while True:
                future = coroutine.send(None) if interruption is None else coroutine.throw(interruption)
                interruption = None
                is_concurrent |= len(asyncio.all_tasks()) - other_tasks >= completions
                if future is not None:  # `sleep(0)` waits for nothing
                    _count(coroutine, turns, awaited)
                try:
                    yield future
                except BaseException as error:
                    interruption = error
        except StopIteration as end:
            return end.value
        finally:
            for (waiter, line), count in turns.items():
                is_for_each = completions / 2 < count <= completions or count % completions == 0
                has_timed_out = isinstance(interruption, asyncio.CancelledError)
                if count >= _FEWEST_TURNS and (is_for_each or has_timed_out) and not is_concurrent:
                    self.place = f"line {line}, in {waiter.__qualname__}"


def _count(coroutine: Any, turns: Counter[tuple[Any, int]], awaited: dict[Any, object]) -> None:
    """Count a turn for each of the user's coroutines that waits for something else than it has `awaited` before."""
    while isinstance(coroutine, types.CoroutineType) and coroutine.cr_frame:
        is_installed = "-packages/" in coroutine.cr_code.co_filename
        if not is_installed and awaited.get(coroutine) is not coroutine.cr_await:
            awaited[coroutine] = coroutine.cr_await
            turns[coroutine, coroutine.cr_frame.f_lineno] += 1
        coroutine = coroutine.cr_await
