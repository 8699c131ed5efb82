"""A child process that stays between the calls of a program, so that a run's model stays loaded."""

from __future__ import annotations

import os
import pickle
import threading
import time
import weakref
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

from launch.program.arguments import as_arguments
from launch.program.child import Child, Mailbox, as_of_call
from launch.program.screen import Screen
from zoray.errors import ZorayError


class Call(NamedTuple):
    """A call of a method of `launch.program.loaded.Loaded`, and the program's working directory."""

    method: str
    arguments: dict[str, Any]
    folder: str


class Reply(NamedTuple):
    """The result or the error of a call.

    Attributes:
        is_last: Whether the process should take no further call.
        leaves_room: Whether another such model had room in memory when this one was loaded.
    """

    value: Any
    is_last: bool
    leaves_room: bool


def pause(since: float) -> None:
    """Sleep between two looks into a mailbox, for a small share of the time that has been waited."""
    time.sleep(min(0.05, 0.001 + (time.monotonic() - since) / 50))


class KeptChild:
    """Makes the calls for one run in one process. That starts with the first call, and ends with this object."""

    _all: ClassVar = weakref.WeakSet["KeptChild"]()
    _all_lock: ClassVar = threading.Lock()

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._process: tuple[Child, Mailbox] | None = None
        self._end: weakref.finalize[Any, Any] | None = None
        self._owner = os.getpid()
        self._leaves_room = True
        with self._all_lock:
            self._all.add(self)

    def __reduce__(self) -> tuple[type[KeptChild], tuple[()]]:
        return KeptChild, ()  # a copy has a process of its own

    def call(self, method: str, keys: Mapping[str, Any], base: Mapping[str, Any], **arguments: object) -> Any:
        """Return the result of a call, and print what it prints. Calls of several threads wait for each other.

        Args:
            keys, base: As for `as_arguments`.
        """
        with Mailbox.new() as place:
            with place.writing():
                overrides = as_arguments(keys, base, None, place.inputs).overrides
            with self._lock:
                reply = self._exchange(Call(method, {**arguments, "overrides": overrides}, os.getcwd()))
        place.delete()
        if isinstance(reply, ZorayError):
            raise as_of_call(reply)
        return reply

    def close(self) -> None:
        """End the process, if there is one. The next call starts another."""
        with self._lock:
            if self._end:
                self._end()
            self._process = self._end = None
            self._leaves_room = True

    @classmethod
    def close_idle(cls) -> None:
        """End all of the program's processes that answer no call now, to free their memory."""
        for kept in cls._of_program():
            if kept._lock.acquire(blocking=False):
                try:
                    kept.close()
                finally:
                    kept._lock.release()

    @classmethod
    def _of_program(cls) -> list[KeptChild]:
        with cls._all_lock:
            return list(cls._all)

    def _exchange(self, call: Call) -> Any:
        if self._process is None or self._owner != os.getpid() or not self._process[0].is_alive:
            self._start()
        assert self._process is not None
        child, mailbox = self._process
        screen = Screen()
        started = time.monotonic()
        try:
            with mailbox.writing():
                mailbox.put("question", call)
            while (content := mailbox.take("answer")) is None and child.is_alive:
                child.print_news(screen)
                pause(started)
        except BaseException:  # also Ctrl-C: its answer must not be taken for that of the next call
            self.close()
            raise
        child.print_news(screen)
        if content is None:
            return child.result(may_stop=False)
        reply: Reply = pickle.loads(content)
        self._leaves_room = reply.leaves_room
        if reply.is_last:
            self.close()
        return reply.value

    def _start(self) -> None:
        self.close()
        if not all(kept._leaves_room for kept in self._of_program()):
            self.close_idle()
        with Mailbox.new() as mailbox:
            child = Child(mailbox, "keep_loaded")
        self._process = child, mailbox
        self._owner = os.getpid()
        self._end = weakref.finalize(self, child.end)
