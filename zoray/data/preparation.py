"""How this process prepares data: with which run it shares tokens, and where its workers are.

A task opens its data in its constructor, whose arguments users' subclasses pass on. So this is a context variable.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from zoray.data.parallel import Spread, in_processes
from zoray.data.parts.with_run import RunTokens
from zoray.system.files import File

_SMALL_BYTES = 1 << 20
"""Size of files below which each machine tokenizes them itself. That takes about as long as sharing them."""


class Preparation(NamedTuple):
    """The means of a preparation. By default, rows and tokens stay on this machine.

    Attributes:
        is_worker: Whether a task is made only for its jobs, and opens no examples.
    """

    run: RunTokens | None = None
    spread: Spread = in_processes
    is_worker: bool = False

    def run_for(self, files: list[File]) -> RunTokens | None:
        """Return the run with which what is made of these files is shared, if there is one."""
        is_large = sum(file.size for file in files) >= _SMALL_BYTES
        return self.run if is_large and self.run and self.run.is_in_reach() else None


_current: ContextVar[Preparation | None] = ContextVar("preparation", default=None)


def current_preparation() -> Preparation:
    """Return that of the innermost `preparing`."""
    return _current.get() or Preparation()


@contextmanager
def preparing(preparation: Preparation | None) -> Iterator[None]:
    """Let the tasks that are made in the block use a preparation, or the default one."""
    token = _current.set(preparation)
    try:
        yield
    finally:
        _current.reset(token)
