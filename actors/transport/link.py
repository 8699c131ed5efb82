"""A coordinator's connection to one replica: it starts the processes, sends them requests, and collects the replies.

A transport implements the abstract methods of `Link`. It never looks into the bytes, which are those of
`actors.transport.records` and `actors.protocol.wire`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from enum import Enum
from functools import partial
from itertools import chain, count, cycle
from typing import Any, ClassVar

from actors.membership.names import replica_owner
from actors.protocol.member import THROUGH_RAY, RoundTrip
from actors.protocol.messages import Failed, Item, Reply
from actors.protocol.wire import decode_replies, encode_request, items_of
from actors.transport import records
from actors.transport.records import Request
from zoray.errors import ResourceError, ZorayError
from zoray.ledger.header import Header
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.step.codecs.slices import Cut
from zoray.step.records import Kind
from zoray.system.progress import share_in

_log = logging.getLogger(__name__)

Outcome = Reply | Failed
"""What comes back for an item."""

ORPHAN_TIMEOUT = 120
"""Seconds without a request after which a replica that may outlive its coordinator ends."""

_START_TIMEOUT = 360.0
"""Seconds for a process to start."""

_RETRY_INTERVAL = 0.5
"""Seconds after which a process that could not be reached is called again."""

_PROGRESS_INTERVAL = 2.0
"""Seconds between two looks at the progress of a replica that joins, or evaluates in a sweep."""

EVALUATING = "evaluating"
"""Word with which a line of progress says that a replica evaluates."""

_PROGRESS_SHOWN = 30.0
"""Seconds for which a line of progress says what a replica does."""

_BLAME_TIMEOUT = 2.0
"""Seconds for which the error of one shard waits for news of another's death, which is its usual cause."""

_LOCKSTEP_TIMEOUT = 30.0
"""Seconds between the first and the last process of a sharded replica to finish a request that they run together."""


class Stage(Enum):
    """What a replica does, in this order, before it joins the run."""

    STARTING = "starting processes"
    LOADING = "loading the model"
    TRAINABLE = "preparing the trained parameters on the first examples"
    CHECKING = "running the self-check"
    VLLM = "starting vLLM, which can take minutes"
    JOINING = "joining the run"
    REPLAYING = "replaying commits"


class ProcessFailed(Exception):
    """One process of a sharded replica failed, so the others would wait for it forever. It is on `nodes`."""

    def __init__(self, outcome: Failed, nodes: Sequence[str] = ()) -> None:
        super().__init__(f"one of its processes failed: {outcome.reason.splitlines()[0]}")
        self.outcome = outcome
        self.nodes = nodes


class RoomTaken(Exception):
    """Other work was faster to take a machine of the replica."""


class OutOfOrder(Exception):
    """A process has not run a request, because the one before it has not arrived yet."""


class Link(ABC):
    """A coordinator's connection to the processes of one replica. A sharded replica has one for each shard.

    Attributes:
        lost: Class of what `send` raises if a process is dead, or cannot be reached.
        unreachable: Subclass of `lost` for a process that may still be alive, and may have run the request.
        nodes: Machine of each process, by rank.
        config: Configuration that the processes were started for, with the files of their site.
        joining: Task that loads the model and replays commits, or None once the replica has joined.
        last_work: Task of the latest request with items, if there has been one.
        under_way: The items and the extent of each request whose results are not events yet, the oldest first.
        stage: How far the replica has got with joining.
        runs_jointly: Whether all processes run each pass together. The handshake decides, since an adopted replica may
            be older than `config.memory`.
        reported: Errors after which the transport ends the replica itself, and says why.
        may_found: Whether a new run's header may be made from this replica's handshake. Otherwise it waits for one.
        reason: Why the replica has ended, or empty if it has not, or if its coordinator has.
        run: Path or URI of the run, with which the replica shares tokens. Empty if it does not.
        stores_tokens: Whether the replica may write tokens into the run's folder.
        evaluated: Number of batches that the running sweep of an evaluation has got through, in effect.
        lost_nodes: Machines on which a replica that spans several has lost a process during its work.
        failed_ranks: The processes that have failed first, if that is known.
    """

    lost: ClassVar[type[Exception]] = ConnectionError
    unreachable: ClassVar[type[Exception]] = ConnectionResetError
    reported: ClassVar[tuple[type[Exception], ...]] = ()
    round_trip: ClassVar[RoundTrip] = THROUGH_RAY
    may_found = True
    has_ended = False
    reason = ""
    run = ""
    stores_tokens = True
    lost_nodes: Sequence[str] = ()
    failed_ranks: tuple[int, ...] = ()
    evaluated = 0.0
    _latest_progress = ("", -math.inf)

    def __init__(self, name: str, nodes: tuple[str, ...], config: RunConfig, term: Term) -> None:
        self.name = name
        self.nodes = nodes
        self.config = config.at_site(replica_owner(name))
        self.joining: asyncio.Task[None] | None = None
        self.last_work: asyncio.Task[None] | None = None
        self.under_way: list[tuple[tuple[Item, ...], Extent | None]] = []
        self.stage = Stage.STARTING
        self.runs_jointly = config.memory.rules.runs_jointly
        self._ranks = range(len(nodes))
        self._term = term
        self._call_numbers = count(1)
        self._work_calls: dict[int, int] = {}  # by rank, the number of its last call with work, until that returns
        self._beats: dict[int, int] = {}
        self._tenant = f"zoray-{term.job}-{name}"

    @property
    def activity(self) -> str:
        """Return what the replica does while it joins: its latest line of progress, or else its stage."""
        line, at = self._latest_progress
        return line if time.monotonic() - at < _PROGRESS_SHOWN else self.stage.value

    def start(self) -> None:
        """Ask for new processes, without waiting for them, unless the other end starts its own."""

    def find(self) -> bool:
        """Look for the processes that an earlier coordinator has started. Return whether all of them are there."""
        return False

    @abstractmethod
    async def send(self, rank: int, request: bytes) -> bytes:
        """Bring a request and the term's epoch to a process's `ReplicaServer.serve`, and return its reply.

        A process must get its requests in the order of these calls, since shards run them together.

        Raises:
            RoomTaken: The process cannot start.
        """

    def post(self, request: bytes) -> list[Any]:
        """Send a claim to processes that would end as orphans, without waiting. Return handles of their replies."""
        return []

    @abstractmethod
    def release(self, *, healthy: bool) -> None:
        """End the processes, or keep healthy ones for another run after an `End`."""

    def refuse(self, error: ZorayError) -> None:
        """Note why the replica cannot join. Its end follows."""

    def checked(
        self, reply: records.HandshakeReply, config: RunConfig, recorded: Header | None
    ) -> records.HandshakeReply:
        """Return what the run may keep of a handshake, or raise a `ZorayError`. `recorded` is the ledger's header."""
        return reply

    async def missing_files(self, paths: list[str]) -> list[str]:
        """Return those of the coordinator's paths that the replica needs too, and lacks."""
        of_each_process = await self.ask(records.FindMissingFiles(paths))
        return next((missing for missing in of_each_process if missing), [])

    async def reports(self) -> list[list[records.ProcessReport]]:
        """Return what the processes have to report, as one or more reports of each."""
        return [await self.ask(records.GetReport())]

    async def take_progress_notes(self) -> list[str]:
        """Return what the processes have said of their progress since the last call, while they join."""
        return []

    async def pulses(self) -> list[records.Pulse | None]:
        """Return what each process says of its request, without waiting for that. None stands for no answer."""
        return [None] * len(self.nodes)

    async def standstill(self) -> list[str] | None:
        """Return None if a process has advanced since the last call. Otherwise say where each process is."""
        pulses = await self.pulses()
        beats = self._beats | {rank: pulse.beats for rank, pulse in enumerate(pulses) if pulse}
        if beats != self._beats:
            self._beats = beats
            return None
        silent = "says nothing: it is stopped, holds Python's interpreter lock, or does not have the request"
        return [f"stands in `{one.request}`, at {one.stacks}" if one and one.stacks else silent for one in pulses]

    async def until_reached[Result](self, rank: int, request: bytes, call: Callable[..., Awaitable[Result]]) -> Result:
        """Repeat the call that brings a request to a process, while that cannot be reached.

        The call gets the keywords `number` and `after` of `serve`. By those, a process runs each request only once, and
        work in the order in which it was sent. So shards stay in step, whichever of them a call had reached.
        """
        order = {"number": next(self._call_numbers)}
        if not records.is_record(request):
            order |= {"after": self._work_calls[rank]} if rank in self._work_calls else {}
            self._work_calls[rank] = order["number"]
        try:
            while True:
                try:
                    return await call(**order)
                except (self.unreachable, OutOfOrder):
                    await asyncio.sleep(_RETRY_INTERVAL)
                    if self.has_ended:
                        raise
        finally:
            if self._work_calls.get(rank) == order["number"]:
                del self._work_calls[rank]

    async def ask[Result](self, request: Request[Result]) -> list[Result]:
        """Return the reply of each process.

        Raises:
            ZorayError, UnexpectedError: A process has raised it, or its reply is malformed.
        """
        return await asyncio.gather(*(self._ask_one(rank, request) for rank in self._ranks))

    async def claim(self) -> None:
        """Wait until the processes are there and idle, and make them this coordinator's.

        Raises:
            RoomTaken: They cannot start.
            ResourceError: An earlier coordinator has died between two processes' requests, so they wait for each other.
        """
        request = records.Claim(self._tenant, self._term.epoch)
        claims = [asyncio.create_task(self._ask_one(rank, request)) for rank in self._ranks]
        try:
            await asyncio.wait(claims, return_when=asyncio.FIRST_COMPLETED)
            # New processes take different times to start, and have run no request.
            begun = any(claim.done() and claim.result() for claim in claims)
            async with asyncio.timeout(_LOCKSTEP_TIMEOUT if begun else None):
                in_step = len(set(await asyncio.gather(*claims))) == 1
        except TimeoutError:
            in_step = False
        finally:
            for claim in claims:
                claim.cancel()
        if not in_step:
            raise ResourceError("its processes are out of step: the last coordinator has reached only some of them")

    def renew_claim(self) -> list[Any]:
        """Keep the processes from ending as orphans. Return handles of their replies."""
        return self.post(records.write_request(records.Claim(self._tenant, self._term.epoch)))

    async def reach[Result](
        self,
        stage: Stage,
        call: Awaitable[Result],
        timeout: float | None = None,
        on_progress: Callable[[str], None] | None = None,
    ) -> Result:
        """Set the stage, and wait for the call that does it. Raise `ResourceError` if that takes too long.

        Args:
            timeout: By default only the start of the processes has one. Afterward they can be asked for their `pulses`.
            on_progress: Function that gets the replica's lines of progress. Each of them then renews the timeout.
        """
        self.stage = stage
        self._latest_progress = Link._latest_progress
        timeout = timeout or (_START_TIMEOUT if stage is Stage.STARTING else None)
        following: asyncio.Task[None] | None = None

        def note(say: Callable[[str], None], line: str) -> None:
            if timeout and not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time() + timeout)
            self._latest_progress = (line, time.monotonic())
            say(line)

        try:
            async with asyncio.timeout(timeout) as deadline:
                if on_progress is not None:
                    following = asyncio.create_task(self._follow_progress(partial(note, on_progress)))
                return await call
        except TimeoutError:
            if not deadline.expired():
                raise
            what = f"it hangs: {stage.value} has taken {timeout:g} s"
            raise ResourceError(what, advice="look at its machine and at the storage it reads from") from None
        finally:
            if following is not None:
                following.cancel()

    @contextmanager
    def following_evaluation(self, batches: int) -> Iterator[None]:
        """Keep `evaluated` up to date during the block. The batches of a sweep all end together."""

        def note(line: str) -> None:
            self.evaluated = batches * share_in(line, EVALUATING)

        following = asyncio.create_task(self._follow_progress(note))
        try:
            yield
        finally:
            following.cancel()
            self.evaluated = 0.0

    async def _follow_progress(self, say: Callable[[str], None]) -> None:
        with suppress(Exception):  # the next look reports it
            await self.take_progress_notes()  # left over from an earlier request
        while True:
            await asyncio.sleep(_PROGRESS_INTERVAL)
            try:
                lines = await self.take_progress_notes()
            except Exception as error:  # the cluster's head may be restarting
                _log.info("the progress of replica %s is not known: %r", self.name, error)
                continue
            for line in lines:
                say(line)

    async def choose_dtype(self) -> str:
        """Return what `dtype: auto` means on the GPU of the first process."""
        await self._share_gpus()
        return await self._ask_one(0, records.ChooseDtype(self.config))

    async def load(self, name: str, config: RunConfig, snapshots: str, data_digest: str = "") -> None:
        """Load the model and the data. `data_digest` is the digest of the run's data, or empty if that is unknown."""
        await self._share_gpus()
        address = await self._ask_one(0, records.OpenRendezvous()) if config.memory.is_sharded else ""
        loads = [
            records.Load(name, config, snapshots, rank, address or None, data_digest, self.run, self.stores_tokens)
            for rank in self._ranks
        ]
        await asyncio.gather(*(self._ask_one(load.rank, load) for load in loads))

    async def work(self, name: str, requests: Sequence[tuple[Item, bytes]]) -> tuple[list[Outcome], int]:
        """Send one request to each process. Return the outcomes, and the size of the replies in bytes.

        If there are fewer requests than processes, the remaining processes get the last request too: each of them
        holds a part of the weights.

        Raises:
            ProcessFailed: One of several processes failed, so the replica has to end.
            ZorayError, UnexpectedError: The replica cannot go on.
        """

        async def exchange(rank: int, number: int) -> tuple[list[Outcome], int]:
            _, request = requests[number]
            data = await self.send(rank, request)
            return read_outcomes(name, items_of(request), data, rank), len(data)

        return await self._in_each_process(len(requests), exchange)

    async def run_items(
        self, items: Sequence[Item], commits: bytes, extent: Extent | None, cut: Cut | None = None
    ) -> tuple[list[Outcome], int]:
        """Run items after these commits. Return the outcomes, and the size of the replies in bytes.

        With a `cut`, gradients may stay behind for the reducers.
        """
        requests = [(first, encode_request(first, commits, extent, further)) for first, *further in self.deal(items)]
        return await self.work(self.name, requests)

    def deal(self, items: Sequence[Item]) -> list[list[Item]]:
        """Return the items of each process that has any, dealt back and forth since the longest come first."""
        if self.runs_jointly or len(self.nodes) == 1:  # all processes get the request of rank 0
            return [list(items)]
        shares: list[list[Item]] = [[] for _ in items[: len(self.nodes)]]
        for item, share in zip(items, cycle([*shares, *reversed(shares)]), strict=False):
            share.append(item)
        return shares

    async def _in_each_process(
        self, requests: int, exchange: Callable[[int, int], Awaitable[tuple[list[Outcome], int]]]
    ) -> tuple[list[Outcome], int]:
        """Call `exchange` with each rank and its request's number. Return all outcomes, and the replies' bytes."""
        width = len(self.nodes)
        received = 0

        async def run(rank: int) -> list[Outcome]:
            nonlocal received
            outcomes, size = await exchange(rank, min(rank, requests - 1))
            received += size
            first = next(iter(outcomes), None)
            # If a snapshot cannot be written, all processes fail together, and none waits.
            if isinstance(first, Failed) and width > 1 and first.item.kind is not Kind.SNAPSHOT:
                self.failed_ranks = self.failed_ranks or (rank,)
                raise ProcessFailed(first, [self.nodes[rank]])
            return outcomes

        if width == 1:
            return await run(0), received
        by_rank = await self._of_all_shards([asyncio.create_task(run(rank)) for rank in self._ranks])
        if failures := [outcome for outcome in chain(*by_rank) if isinstance(outcome, Failed)]:
            reasons = dict.fromkeys(failure.reason for failure in failures)
            return [replace(failures[0], reason="; ".join(reasons))], received
        return list(chain(*by_rank[:requests])), received

    async def _of_all_shards(self, calls: list[asyncio.Task[list[Outcome]]]) -> list[list[Outcome]]:
        """Return the outcomes of each shard. If one raises an error, note the shards that have died."""
        try:
            return await asyncio.gather(*calls)
        except Exception as error:
            is_spread = len(set(self.nodes)) > 1
            if (is_spread or self.config.gpus_per_replica) and not isinstance(error, ProcessFailed):
                if not isinstance(error, self.lost):  # a survivor sees only a connection that has closed
                    await asyncio.wait(calls, timeout=_BLAME_TIMEOUT)
                errors = [call.exception() if call.done() else None for call in calls]
                self.failed_ranks = tuple(rank for rank in self._ranks if isinstance(errors[rank], self.lost))
                self.lost_nodes = sorted({self.nodes[rank] for rank in self.failed_ranks if is_spread})
            raise

    def end(self, *, healthy: bool) -> None:
        """Stop joining, and release the processes, unless another coordinator has taken them over."""
        self.has_ended = True
        if self.joining is not None:
            self.joining.cancel()
        if not self._term.supervised or self._term.holds():
            self.release(healthy=healthy)

    async def _ask_one[Result](self, rank: int, request: Request[Result]) -> Result:
        try:
            return records.read_reply(request, await self.send(rank, records.write_request(request)))
        except Exception:
            if self.joining is not None:  # the others wait for it, and fail only later
                self.failed_ranks = self.failed_ranks or (rank,)
            raise

    async def _share_gpus(self) -> None:
        """Let the shards on a machine see each other's GPUs. This must precede any request that initializes CUDA."""
        if self.config.gpus_per_replica and len(self.nodes) > 1:
            own = await self.ask(records.ListGpus())
            shared = gpus_to_share(self.nodes, own)
            await asyncio.gather(*(self._ask_one(rank, records.ShareGpus(gpus)) for rank, gpus in enumerate(shared)))


def read_outcomes(name: str, items: Sequence[Item], data: bytes, rank: int = 0) -> list[Outcome]:
    """Return the outcomes in a process's reply to some items, or raise the error that it has sent instead."""
    if rank and data == records.NO_RESULTS:
        return []
    if records.is_record(data):
        raise records.read_error(data)
    return decode_replies(name, items, data)


def gpus_to_share(nodes: Sequence[str], gpus: Sequence[Sequence[str]]) -> list[list[str]]:
    """Return for each process the GPUs of all processes on its machine, in one order for all of them.

    Args:
        nodes, gpus: Machine and own GPUs of each process.
    """
    by_node = defaultdict[str, set[str]](set)
    for node, own in zip(nodes, gpus, strict=True):
        by_node[node].update(own)
    return [sorted(by_node[node]) for node in nodes]
