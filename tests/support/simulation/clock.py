"""Virtual time, and an asyncio event loop on it for each simulated process. All of it runs in one thread."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable

NEVER = 1e9


class Clock:
    """Calls functions in the order of their times, and jumps over the time between them."""

    def __init__(self) -> None:
        self.now = 0.0
        self._calls: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._blocked: list[tuple[Callable[[], bool], Callable[[], object]]] = []

    def at(self, when: float, call: Callable[[], object]) -> None:
        heapq.heappush(self._calls, (max(when, self.now), next(self._order), call))

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        self.at(self.now + seconds, call)

    def once(self, condition: Callable[[], bool], call: Callable[[], object]) -> None:
        """Call a function now if a condition holds, or else at the first `unblock` at which it does."""
        if condition():
            call()
        else:
            self._blocked.append((condition, call))

    def unblock(self) -> None:
        blocked = self._blocked
        self._blocked = []
        for condition, call in blocked:
            self.once(condition, call)

    def advance(self, limit: float) -> bool:
        """Make the next call, unless it comes after `limit`. Return whether there was one."""
        if not self._calls or self._calls[0][0] > limit:
            return False
        self.now, _, call = heapq.heappop(self._calls)
        call()
        return True


class VirtualLoop(asyncio.AbstractEventLoop):
    """The event loop of one process, which can be frozen or killed while the others go on.

    asyncio promises only that a timer is not early. A coordinator polls fifteen times a second, which would be nearly
    all of a schedule's CPU time. So timers fire in batches that are `slack()` seconds apart. Messages are never late.
    """

    def __init__(self, clock: Clock) -> None:
        self.frozen_until = 0.0
        self._clock = clock
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._order = itertools.count()
        self._tasks: dict[asyncio.Task, None] = {}
        self._is_woken = False
        self._alarm = math.inf
        self._last_alarm = -math.inf

    def slack(self) -> float:
        return 0.0

    def time(self) -> float:
        return self._clock.now

    def get_debug(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future:
        return asyncio.Future(loop=self)

    def create_task(self, coro, **options) -> asyncio.Task:
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def call_soon(self, callback, *args, context=None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if not self._is_woken:
            self._is_woken = True
            self._clock.after(0.0, self._run_ready)
        return handle

    def call_later(self, delay, callback, *args, context=None) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._order), handle))
        return handle

    def run_in_executor(self, executor, func, *args) -> asyncio.Future:
        return self.in_thread(0.0, lambda: func(*args))

    def in_thread(self, seconds: float, function: Callable[[], object]) -> asyncio.Future:
        """Return the outcome of a function that takes exactly this long."""
        future = self.create_future()

        def finish() -> None:
            if not future.done():
                try:
                    future.set_result(function())
                except Exception as error:
                    future.set_exception(error)

        if seconds:
            self._clock.after(seconds, lambda: self.call_soon(finish))
        else:
            self.call_soon(finish)
        return future

    def set_alarm(self) -> None:
        """Plan the next batch of timers. Call it when `slack` has shrunk."""
        if self._timers and (due := max(self._timers[0][0], self._last_alarm + self.slack())) < self._alarm:
            self._alarm = due
            self._clock.at(due, lambda: self._ring(due))

    def unwind(self) -> None:
        """End all tasks of a dead process. Left to the garbage collector, their `finally` would run at any time."""
        self.frozen_until = 0.0
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            self._run_ready()
        self._timers.clear()

    def _ring(self, due: float) -> None:
        if due != self._alarm:
            return
        self._alarm = math.inf
        self._last_alarm = self.time()
        while self._timers and self._timers[0][0] <= self._last_alarm:
            self._ready.append(heapq.heappop(self._timers)[2])
        self._run_ready()

    def _run_ready(self) -> None:
        self._is_woken = True
        asyncio._set_running_loop(self)
        try:
            while self._ready and self.frozen_until <= self._clock.now:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(None)
        if self._ready:
            self._clock.at(self.frozen_until, self._run_ready)
        else:
            self._is_woken = False
            self.set_alarm()

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Leave it in the heap: it is skipped when its time comes."""
