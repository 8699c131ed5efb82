"""Reducers on Ray: one actor on a machine, which reserves nothing, and ends with the coordinator that started it."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, NamedTuple

import ray
from ray.exceptions import ActorDiedError, RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster import objects
from actors.cluster.pool import CALL_OPTIONS, ReplicaPool
from actors.cluster.remote import remote_class
from actors.transport.reducer import Reducer, SumOrder
from zoray.errors import RunError, reason
from zoray.run.identity import code_digest

_MOST_PICKLED = 256
"""References in the calls of one job above which its order is stored once. Each takes time to pickle."""

_TEST_OBJECTS = 16
"""Objects that a reducer fetches from each other one to test their link.

Two raylets have four connections each way, and use them in turn. An outage of about 20 s can leave some of them closed
at one end only. Ray notices that when it next uses one, loses that request, and repeats it 10 s later. So the test must
use them all, or a sum would meet the next.
"""

_TEST_BYTES = 12_500

_TEST_TIMEOUT = 10.0


class ReducerActor:
    """The process of a reducer. `code` is the digest of the coordinator's Zoray."""

    def __init__(self, code: str) -> None:
        self._has_same_code = code == code_digest()
        self._is_wanted = True
        self._reducer = Reducer(partial(objects.fetch, is_wanted=lambda: self._is_wanted))
        self._pulling: Future[bytes] | None = None

    def run(self, order: SumOrder, blocks: range) -> object:
        """Return what `Reducer.run` does."""
        if not self._has_same_code:
            raise RunError("its machine has another version of Zoray")
        self._is_wanted = True
        return self._reducer.run(order, blocks)

    def interrupt(self) -> None:
        """Let the order that runs stop waiting for slices. The actor's second thread serves this call."""
        self._is_wanted = False

    def offer(self) -> list[object]:
        """Hold objects as a replica holds its slices, and return their place, in a list that Ray does not resolve."""
        return [objects.hold([bytes(_TEST_BYTES)] * _TEST_OBJECTS)]

    def fetches(self, *offers: list[object]) -> bool:
        """Return whether all these objects of `offer` arrive."""
        wanted = {number: (place, range(_TEST_OBJECTS)) for number, (place,) in enumerate(offers)}
        return len(objects.fetch(wanted, _TEST_TIMEOUT)) == len(wanted)

    def pull(self, references: list[Any]) -> None:
        """Begin to fetch objects to this machine. In a list, they do not hold up this call and those behind it."""
        for reference in references:
            self._pulling = reference.future()


class _Started(NamedTuple):
    actor: Any
    first_reply: Future[None]


class RayReducers:
    """The `ReducerHosts` of a Ray cluster. `commits` and `delay` are those of the run."""

    def __init__(self, pool: ReplicaPool, commits: objects.SharedCommits, delay: int) -> None:
        self._pool = pool
        self._commits = commits
        self._delay = delay
        self._reducers: dict[str, _Started] = {}
        self._test: list[Future[object]] = []
        self._is_open = True
        self._interruptions = 0

    @property
    def own(self) -> str:
        return str(ray.get_runtime_context().get_node_id())

    def start(self, machine: str) -> None:
        options = {
            "name": self._pool.name_of(f"reducer-{secrets.token_hex(4)}"),
            "num_cpus": 0,
            "max_concurrency": 2,  # for `interrupt`. The coordinator sends one order at a time
            **CALL_OPTIONS,
            "runtime_env": self._pool.fork_servers.runtime_env(machine),
            "scheduling_strategy": NodeAffinitySchedulingStrategy(machine, soft=False),
        }
        actor = remote_class(ReducerActor).options(**options).remote(code_digest())
        self._reducers[machine] = _Started(actor, actor.pull.remote([]).future())

    def has_started(self, machine: str) -> bool:
        reducer = self._reducers.get(machine)
        return reducer is None or reducer.first_reply.done()

    def avoid_links(self) -> None:
        self._commits.is_used = False

    def reach_each_other(self, machines: Collection[str]) -> bool:
        if not self._test:
            actors = [self._reducers[machine].actor for machine in machines]
            offers = [actor.offer.remote() for actor in actors]
            self._test = [actor.fetches.remote(*offers).future() for actor in actors]
        if not all(reply.done() for reply in self._test):
            return False
        replies = [_reply(reply, _TEST_TIMEOUT) for reply in self._test]
        self._test = []
        self._commits.is_used = False not in replies  # a reducer that has died is replaced at its first order
        return self._commits.is_used

    def end(self, machine: str) -> None:
        self._test = []
        ray.kill(self._reducers.pop(machine).actor)

    def call(self, order: SumOrder, shares: Mapping[str, range], seconds: float) -> dict[str, object]:
        # From the object store, an order would queue behind the last commit, which is on its way to the same machines.
        stored = order if len(order.new) * len(shares) <= _MOST_PICKLED else ray.put(order)
        interruptions = self._interruptions
        reducers = dict(self._reducers)
        calls = {name: reducers[name].actor.run.remote(stored, shares[name]) for name in shares if name in reducers}
        replies = {name: call.future() for name, call in calls.items()}
        # Polls are counted, because a clock runs on while this process is frozen.
        for _ in range(int(seconds / objects.POLL_INTERVAL) + 1):
            awaited = [name for name in replies if self._reducers.get(name) is reducers[name]]  # the others were ended
            if not self._is_open or not wait([replies[name] for name in awaited], objects.POLL_INTERVAL).not_done:
                break
            if interruptions != self._interruptions:
                for name in awaited:
                    if not replies[name].done():
                        reducers[name].actor.interrupt.remote()
        return {name: _reply(replies.get(name), seconds) for name in shares}

    def hold(self, slices: Sequence[bytes]) -> object:
        return objects.hold(slices)

    def fetch(self, wanted: Mapping[int, tuple[object, range]], seconds: float) -> dict[int, list[object]]:
        interruptions = self._interruptions
        return objects.fetch(wanted, seconds, lambda: self._is_open and interruptions == self._interruptions)

    def spread(self, record: bytes) -> None:
        references = self._commits.references(record, self._delay)
        for reducer in tuple(self._reducers.values()) if references else ():
            reducer.actor.pull.remote(references)

    def interrupt(self) -> None:
        self._interruptions += 1

    def close(self) -> None:
        self._is_open = False


def _reply(future: Future[object] | None, seconds: float) -> object:
    """Return a reducer's reply, or an exception that says why there is none."""
    if future is None or not future.done():
        return TimeoutError(f"it has not replied within {seconds:.0f} s")
    try:
        return future.result()
    except RayTaskError as error:
        return RuntimeError(f"it has failed: {reason(error.cause)}")
    except ActorDiedError:
        return RuntimeError("its process has died")
    except RayError as error:
        return RuntimeError(f"it cannot be reached ({type(error).__name__})")
