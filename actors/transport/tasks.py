"""Work that goes on beside an event loop's main task."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any


class Tasks(set[asyncio.Task[None]]):
    """The tasks that are still running. asyncio itself keeps only weak references to them."""

    def start(self, work: Coroutine[Any, Any, None], on_error: Callable[[BaseException], None]) -> asyncio.Task[None]:
        """Start a task. `on_error` gets what it raises, unless it is cancelled."""

        def ended(task: asyncio.Task[None]) -> None:
            self.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                on_error(error)

        task = asyncio.create_task(work)
        self.add(task)
        task.add_done_callback(ended)
        return task

    async def cancel(self) -> None:
        """Cancel all tasks, and wait for their end."""
        for task in self:
            task.cancel()
        await asyncio.gather(*self, return_exceptions=True)


async def wait_at_most(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until an event is set, or the time is over."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
