"""How the processes of a replica run many forwards.

With streamed or sharded weights, a transformer block must be copied to the device, or gathered, before it can run. A
*sweep* transfers each block once for many forwards: the passes of a step, or the batches of an evaluation.

Shards may be on unlike hardware, and wait forever unless they call the same collectives. So a value of one process
(a rounded number, a sampled token, its free memory, a time) chooses a forward only through `total` or `from_all`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

from zoray._core.memory.turns import take_turns

ELSEWHERE = "another of the replica's processes failed at it"
"""The error of a process that had none of its own."""

_T = TypeVar("_T")


class Sweeps:
    """The part of a weight store that runs forwards. By default, one process runs them one after the other.

    Attributes:
        rank, size: Number of this process in the replica, and number of the replica's processes.
        takes_turns: Whether forwards share a transfer of the weights. None until the self-check has tried it.
    """

    rank = 0
    size = 1
    takes_turns: bool | None = False

    def forwards(self, first: bool = False) -> AbstractContextManager[None]:
        """Return the context for the model's forwards. In the `first` ones, a store records the blocks' order."""
        return nullcontext()

    def sweep(self, works: Sequence[Callable[[], _T]]) -> list[_T]:
        """Call functions that run forwards, and return their results. All that fit in memory share one sweep.

        All of the replica's processes must call it, each with one or more functions of its own. On shards, all
        functions must take the same number of forwards. `zoray._core.memory.turns` says what they may do.
        """
        results: list[_T] = []
        with self.forwards():
            while self.total(len(remaining := works[len(results) :])):  # until every process is done
                # A process that is done repeats its last function, because the others gather weights from it.
                group = remaining or works[-1:]
                results += take_turns(group, self.room()) if self.takes_turns else [group[0]()]
        return results[: len(works)]

    def divide(self, works: Sequence[Callable[[], _T]]) -> list[_T]:
        """Split one list of functions among the processes, `sweep` the shares, and give all results to everyone.

        Tensors in the results must be on the CPU.
        """
        own = self.sweep(works[self.rank :: self.size] or works[-1:])
        results: list[_T] = []
        while len(results) < len(works):  # one of each process at a time, because each is copied several times
            results += self.from_all(own[min(len(results) // self.size, len(own) - 1)])
        return results[: len(works)]

    def room(self) -> int:
        """Return the bytes that are free for forwards which take turns."""
        return 0

    def from_all(self, value: _T) -> list[_T]:
        """Return the value of each process, by rank. Each of the replica's processes must call it."""
        return [value]

    def total(self, part: int) -> int:
        """Return the sum of all processes' parts modulo 2^64. Each of the replica's processes must call it."""
        return part % 2**64

    def together(self, work: Callable[[], _T]) -> _T:
        """Do something that may fail in each of the replica's processes; if it fails in one, all raise.

        None of them then waits forever for one that has given up.
        """
        fault: Exception | None = None
        try:
            result = work()
        except Exception as error:
            fault = error
        if self.total(int(fault is not None)):
            raise fault or OSError(ELSEWHERE)
        return result
