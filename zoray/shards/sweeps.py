"""How the processes of a replica run many forwards.

With streamed or sharded weights, a transformer block must be copied to the device, or gathered, before it can run. A
*sweep* transfers each block once for many forwards: the passes of a step, or the batches of an evaluation.

The processes of a sharded replica deadlock unless all call the same collectives, and they may be on different hardware.
So no process may decide alone whether to run a forward, by a value that can differ between processes: a floating-point
result, a sampled token, its free memory, or a time. It must first share that value through `total` or `from_all`.

The shards of a pipeline (`shards.pipeline`) *run jointly*: each runs its own blocks of every forward. The last methods
of `Sweeps` are for code that must allow for that. In other stores they do nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

from torch import nn

from zoray.shards.turns import take_turns

ELSEWHERE = "another of the replica's processes failed at it"
"""The error message of a process whose own work succeeded, while that of another process failed."""


_is_discarded = ContextVar("is_discarded", default=False)


class Sweeps:
    """The part of a weight store that runs forwards. By default, one process runs them one after the other.

    Attributes:
        rank, size: Number of this process in the replica, and number of the replica's processes.
        takes_turns: Whether forwards share a transfer of the weights. None until the self-check has tried it.
        runs_jointly: Whether all processes run the same items, and each has a copy of all trained weights.
    """

    rank = 0
    size = 1
    takes_turns: bool | None = False
    runs_jointly = False

    @property
    def lanes(self) -> int:
        """Return the number of processes among which `divide` divides its functions."""
        return 1 if self.runs_jointly else self.size

    def forwards(self, first: bool = False) -> AbstractContextManager[None]:
        """Return the context in which all forwards must run. With `first`, a store records the order of the blocks."""
        return nullcontext()

    def sweep[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Call functions that run forwards, and return their results. All that fit in memory share one sweep.

        All of the replica's processes must call it, each with one or more functions of its own. On shards, all
        functions must run the same number of forwards. `zoray.shards.turns` says how they may change the model.
        """
        results: list[T] = []
        with self.forwards():
            missing = len(works)  # every process has some at first, so none needs to wait for the others to say so
            while missing:
                # A process that is done repeats its last function, because the others gather weights from it.
                group = works[len(results) :] or works[-1:]
                if self.takes_turns:
                    results += take_turns(group, self.room() if len(group) > 1 else 0)  # one runs in any case
                else:
                    results.append(group[0]())
                missing = self.total(len(works[len(results) :]))
        return results[: len(works)]

    def sweep_alike[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Run the same functions in all processes, in the same groups. One that fails then leaves none waiting."""
        if not (works and self.takes_turns):
            return [work() for work in works]
        results: list[T] = []
        with self.forwards():
            room = min(self.from_all(self.room()))
            while len(results) < len(works):
                results += take_turns(works[len(results) :], room)
        return results

    def overlap[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Call functions that each make one backward pass. In a pipeline, they follow each other (`shards.overlap`)."""
        return [work() for work in works]

    def divide[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Divide functions among the replica's processes, run them with `sweep`, and return all results to each.

        Every process must pass the same list. Tensors in the results must be on the CPU.
        """
        own = self.sweep(works[self.rank :: self.size] or works[-1:])
        results: list[T] = []
        while len(results) < len(works):  # one result per process at a time: an all-gather makes several copies
            results += self.from_all(own[min(len(results) // self.size, len(own) - 1)])
        return results[: len(works)]

    def observe[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Do what `divide` does, for functions that record modules. The results cover at least the `own_share`."""
        return self.divide(works)

    def own_share(self, modules: Mapping[str, nn.Module]) -> list[str]:
        """Return the names of the modules whose records this process works on."""
        return list(modules)[self.rank :: self.size]

    def room(self) -> int:
        """Return the free memory in bytes, which limits the number of forwards in a sweep."""
        return 0

    def from_all[T](self, value: T) -> list[T]:
        """All-gather a value: return that of each process, by rank. Each of the replica's processes must call it."""
        return [value]

    def total(self, part: int) -> int:
        """All-reduce an integer: return the sum modulo 2^64. Each of the replica's processes must call it."""
        return part % 2**64

    def together[T](self, work: Callable[[], T]) -> T:
        """Call `work` in each of the replica's processes, and return its result. If it raises in one, all raise.

        So no process waits forever in a later collective for one that has failed.
        """
        fault: Exception | None = None
        try:
            result = work()
        except Exception as error:
            fault = error
        if self.total(int(fault is not None)):
            raise fault or OSError(ELSEWHERE)
        return result

    @property
    def has_results(self) -> bool:
        """Return whether the results of this process count. Of processes that run jointly, those of rank 0 do."""
        return not (self.runs_jointly and self.rank)

    def owner_of(self, module: nn.Module) -> int | None:
        """Return the rank of the only process that runs a module, or None if all do."""
        return None

    def with_others[T](self, seen: list[T]) -> list[T]:
        """Complete what this process has seen of a forward's modules by what the owners of the others have seen."""
        return seen

    def one_way(self) -> AbstractContextManager[None]:
        """Return a context for forwards whose outputs are used only through `from_head`. It spares sending them."""
        return nullcontext()

    def from_head[T](self, value: T) -> T:
        """Return a value as the process that computes the model's head has it. Tensors must be on the CPU."""
        return value

    def once[T](self, work: Callable[[], T]) -> T:
        """Call a function only once for all processes that run jointly, as a reward must be, and return its result."""
        return work()


@contextmanager
def discarding() -> Iterator[None]:
    """Mark the outputs of the block's forwards as meaningless, because another process computes the model's head."""
    token = _is_discarded.set(True)
    try:
        yield
    finally:
        _is_discarded.reset(token)


def is_discarded() -> bool:
    """Return whether the caller is within `discarding`, where a loss needs only the right shapes."""
    return _is_discarded.get()
