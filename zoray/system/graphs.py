"""CUDA graphs of a replica's work. One launch replays the thousands of kernels that Python would launch one by one.

A replay runs the eager code's own kernels, so it has the same bits. Graphs are therefore a cache: they are not in the
ledger, and a replica that replays can check one that does not.

A graph freezes all that is not the value of a tensor: shapes, Python numbers and addresses. So a function gets all that
varies as arguments, and has a graph for each *bucket*: the shapes of its tensors, and the values of its other
arguments. A bucket is captured when it comes again. The graph is made with the first inputs, and is trusted only if its
replay on the second ones has the bits of the eager function.
"""

from __future__ import annotations

import gc
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, cast
from weakref import WeakSet

import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from zoray.errors import reason
from zoray.system.capture import Call, Graph, Pool, as_bytes
from zoray.system.devices import out_of_memory

_MOST_BUCKETS = 512
"""Number of buckets that are remembered. Work in further ones runs eagerly."""

_REHEARSED_USES = 3
"""Uses of a bucket after which a rehearsal skips it. Work that follows it in a pass has then come twice as well."""

_in_process: WeakSet[Graphs] = WeakSet()
"""Those that `before_graphs` may turn off."""


class Rehearsed(BaseException):
    """Ends a piece of work in `Graphs.rehearsing` at a function that it is too early or needless to run."""


class Travel(NamedTuple):
    """What graphs must know of weights that are not resident.

    The check of a graph takes further forwards, which the replica's other processes must run too.

    Attributes:
        pauses: Function that returns whether the caller takes turns with other forwards.
        from_all: Function that returns a value of each of the replica's processes.
        is_alone: Whether there is one process. Several cannot try a pass again after a lack of memory.
        rehearses: Whether graphs are captured only in a rehearsal, because a check would bring blocks out of turn.
    """

    pauses: Callable[[], bool]
    from_all: Callable[[str | None], list[str | None]]
    is_alone: bool
    rehearses: bool = True


class Graphs:
    """Runs functions of tensors on a GPU: eagerly, or as replays once it `is_on`. All its graphs share one pool.

    Args:
        state: Function that returns what the functions read besides their arguments, such as the weights' addresses.
            It is part of each bucket.
        travel: None for resident weights.
        work: What the functions compute, for a warning.

    Attributes:
        fault: Why it has turned itself off for good, or None.
        replays: Number of calls that a graph has answered.
        ask_for_forward: Function that lets the replica's other processes run one more forward, beside this one's.
    """

    def __init__(
        self, state: Callable[[], Hashable] = tuple, travel: Travel | None = None, work: str = "passes"
    ) -> None:
        self.is_on = False
        self.fault: str | None = None
        self.replays = 0
        self.ask_for_forward: Callable[[], object] = tuple
        self._state = state
        self._travel = travel
        self._work = work
        self._first_inputs: dict[Hashable, list[torch.Tensor]] = {}
        self._graphs: dict[Hashable, Graph] = {}
        self._rehearsed: Counter[Hashable] | None = None
        self._pool: Pool | None = None
        if travel is None or travel.is_alone:
            _in_process.add(self)

    @property
    def captured(self) -> int:
        """Return the number of buckets that have a trusted graph."""
        return len(self._graphs)

    def run[T](self, name: Hashable | None, function: Callable[..., T], *arguments: Any) -> T:
        """Return `function(*arguments)`. It must not wait for the GPU, upload, or change its arguments.

        The result has the same forms as the arguments. All but its tensors must follow from the bucket.

        Args:
            name: What tells the function from all others. None stands for work that cannot be captured.
            arguments: Tensors on the GPU and hashable values, also in tuples and dicts. The first tensor tells one
                batch from another.
        """
        if name is None or not self.is_on:
            self.note_eager_work()
            return function(*arguments)
        leaves, structure = tree_flatten(arguments)
        tensors = [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]
        forms = tuple((leaf.shape, leaf.dtype) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves)
        bucket = name, structure, forms, self._state(), self._pauses(), torch.are_deterministic_algorithms_enabled()

        def call(inputs: Sequence[torch.Tensor]) -> T:
            given = iter(inputs)
            filled = [next(given) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves]
            return function(*tree_unflatten(filled, structure))

        graph = self._graphs.get(bucket) or self._capture_if_repeated(bucket, call, tensors)
        if self._rehearsed is not None:
            self._rehearsed[bucket] += 1
            if graph is None or self._rehearsed[bucket] > _REHEARSED_USES:
                raise Rehearsed
        if graph is None:
            return function(*arguments)
        self.replays += 1
        return cast(T, graph.replay(tensors))

    @contextmanager
    def rehearsing(self) -> Iterator[None]:
        """Within the context, let `run` raise `Rehearsed` in place of work that leads to no new graph."""
        self._rehearsed = Counter()
        try:
            yield
        finally:
            self._rehearsed = None

    def note_eager_work(self) -> None:
        """Say that work follows which is not captured, and so needs no rehearsal."""
        if self._rehearsed is not None:
            raise Rehearsed

    def turn_off(self, fault: str) -> None:
        """Free all graphs, make no more, and say why."""
        self.is_on = False
        self.fault = fault
        self.forget()
        gc.collect()
        torch.cuda.empty_cache()
        text = "%s run without CUDA graphs, which takes longer and gives the same result: %s"
        logging.getLogger(__name__).warning(text, self._work, fault)

    def forget(self) -> None:
        """Free all graphs, because memory that they read is gone."""
        self._first_inputs.clear()
        self._graphs.clear()
        self._pool = None

    def _pauses(self) -> bool:
        return self._travel is not None and self._travel.pauses()

    def _capture_if_repeated(self, bucket: Hashable, call: Call, inputs: list[torch.Tensor]) -> Graph | None:
        """Return a new graph that has passed its check, if the bucket has come before with other inputs."""
        if self._travel is not None and self._travel.rehearses and self._rehearsed is None:
            return None
        first = self._first_inputs.get(bucket)
        if first is None:
            if len(self._first_inputs) < _MOST_BUCKETS:
                self._first_inputs[bucket] = [tensor.contiguous().clone() for tensor in inputs]
            return None
        if torch.equal(first[0], inputs[0]):
            return None
        expected = _all_bits(call(inputs))  # this also compiles and loads the kernels, which a capture cannot

        def capture() -> None:
            self._graphs[bucket] = Graph(call, [tensor.clone() for tensor in first], self._room(), self._pauses())

        def check() -> str | None:
            self.ask_for_forward()
            is_right = torch.equal(_all_bits(self._graphs[bucket].replay(inputs, disturbing=first)), expected)
            return None if is_right else "a replay had other bits than the eager pass"

        if fault := self._fault_of(capture) or self._fault_of(check):
            self.turn_off(fault)
        self.ask_for_forward()
        return self._graphs.get(bucket)

    def _room(self) -> Pool:
        """Return the pool, after an eager pass has shown how much memory a capture will take."""
        cached = torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
        free, _ = torch.cuda.mem_get_info()
        if self._pool is None and self not in _in_process and 2 * cached > free:  # a longer pass may come
            raise MemoryError
        if cached > free:
            torch.cuda.empty_cache()  # during a capture, the allocator cannot do that
        self._pool = self._pool or Pool()
        return self._pool

    def _fault_of(self, work: Callable[[], str | None]) -> str | None:
        """Return what is wrong by some work's result or error, in any of the replica's processes."""
        try:
            fault = work()
        except Exception as error:  # whatever a model may do that a capture does not allow
            fault = "the GPU has no room for them" if out_of_memory(error) else f"a capture failed: {reason(error)}"
        return next(filter(None, self._travel.from_all(fault)), None) if self._travel else fault


def before_graphs[T](work: Callable[[], T]) -> T:
    """Do some work. If it runs out of memory while graphs hold some, free them, and do it again."""
    try:
        return work()
    except Exception as error:
        holders = [graphs for graphs in _in_process if graphs.captured]
        if not (holders and out_of_memory(error.__cause__ or error)):
            raise
    for graphs in holders:  # not in the handler, whose traceback holds the activations
        graphs.turn_off("a batch needs their memory")
    return work()


def _all_bits(outputs: Any) -> torch.Tensor:
    return torch.cat(as_bytes(outputs))
