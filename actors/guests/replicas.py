"""A guest's replicas, in its own Ray: keeps the wanted number alive, and carries out the lead's orders on them."""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from actors.guests.uploads import Replies
from actors.membership import messages as membership
from actors.membership.rebalancing import rebalance
from actors.membership.roster import Membership
from actors.protocol.member import MOST_SWEPT_ROUNDS
from actors.protocol.messages import Failed, Item
from actors.protocol.wire import decode_request, encode_reply, extent_of
from actors.transport import mail, records
from actors.transport.base import Transport
from actors.transport.link import Link, RoomTaken, Stage
from actors.transport.mail import Answer, Order
from actors.transport.tasks import Tasks
from zoray.errors import ConfigError, LedgerError, ResourceError, ZorayError
from zoray.ledger.floor import FOLDER
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import RunStore, StorageError
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.step.records import Kind
from zoray.system.files import is_uri
from zoray.system.progress import Throttle

_STAGES: dict[type, Stage] = {records.MakeTrainableFile: Stage.TRAINABLE, records.Identify: Stage.CHECKING}

_REPORT_INTERVAL = 15.0


@dataclass(frozen=True)
class GuestTerms:
    """What a guest does for a run. Its lead can change none of it.

    Attributes:
        config: The run's configuration, with this machine's paths, replicas and memory.
        owners: The sites that it has replicas for, or "" in a run without sites.
        snapshots: Folder or URI of the run's snapshots.
        writes_snapshots: Whether it may write there.
        code: The files of the run's functions, by their paths in `task.functions_dir`.
        has_labels: Whether its machines say by their labels which site they are, as those of a lead's cluster do.
    """

    config: RunConfig
    owners: tuple[str, ...]
    snapshots: str
    writes_snapshots: bool
    code: dict[str, bytes] = field(default_factory=dict)
    has_labels: bool = False


class _OwnTerm(Term):
    """The guest's command of its own replicas, which outlasts all leads."""

    claim = b"{}"
    epoch = 1
    supervised = False

    def __init__(self) -> None:
        self.job = secrets.token_hex(6)

    def holds(self) -> bool:
        return True


@dataclass
class _Replica:
    """One replica. `step` is that of its weights, and `turn` lets its orders run one after the other.

    `standing` is the latest `Link.standstill` of the call that its processes serve.
    """

    link: Link
    started: asyncio.Task[None]
    loaded: asyncio.Task[None] | None = None
    step: int = 0
    swept: tuple[int, ...] = ()
    reported: float = -math.inf
    progress: tuple[int, str] | None = None
    standing: list[str] | None = None
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class OwnReplicas:
    """The replicas of one guest. Only its event loop may use them.

    Args:
        say: Function that shows a line to the guest's user.
        on_change: Function that is called when `offer` or `error` has changed.

    Attributes:
        error: Why the guest cannot go on, or None.
        is_leaving: Whether no further item may begin.
        store_is_up: Set while the run's store replies. What fails during an outage is no replica's fault.
    """

    def __init__(
        self,
        store: RunStore,
        terms: GuestTerms,
        transport: Transport,
        say: Callable[[str], None],
        on_change: Callable[[], None],
    ) -> None:
        config = terms.config
        sites = tuple(config.sites or ())
        others = frozenset(sites or ("",)).difference(terms.owners)
        shards = config.memory.shards
        self.members = Membership(config.replicas, shards=shards, sites=sites, left_to_guests=others)
        self.error: ZorayError | None = None
        self.is_leaving = False
        self.store_is_up = asyncio.Event()
        self._has_joined = False
        self._unused: membership.NodesSeen | None = None
        self._terms = terms
        self._transport = transport
        self._say = say
        self._on_change = on_change
        self._term = _OwnTerm()
        self._commits = _Commits(store)
        self._reader = ThreadPoolExecutor(1, "commits")  # or long downloads would take the threads of the heartbeat
        self._run_address = store.address
        self._replicas: dict[str, _Replica] = {}
        self._tasks = Tasks()

    @property
    def offer(self) -> dict[str, int]:
        """Return the number of processes of each replica."""
        return {name: len(replica.link.nodes) for name, replica in self._replicas.items()}

    @property
    def progress(self) -> dict[str, tuple[int, str]]:
        """Return for the replicas that prepare data the number of their lines of progress, and the latest."""
        return {name: replica.progress for name, replica in self._replicas.items() if replica.progress}

    @property
    def standing(self) -> dict[str, list[str]]:
        """Return for the replicas that make no progress where their processes are. The lead decides on them."""
        return {name: replica.standing for name, replica in self._replicas.items() if replica.standing}

    async def keep_alive(self) -> None:
        """Start replicas where there is room, until this is cancelled. Then end them."""
        terms = self._terms
        config = terms.config if terms.has_labels else terms.config.model_copy(update={"sites": None})
        try:
            while True:
                if seen := await self._look(config):
                    views = (view if terms.has_labels else replace(view, sites=terms.owners) for view in seen.nodes)
                    self._rebalance(replace(seen, nodes=tuple(views)))
                    if self.members.wanted and not self.members.launched:
                        self._transport.wait_for_first_machine(config)
                self._transport.provide(config, self.members)
                await asyncio.sleep(1.0)
        except ZorayError as error:
            self._fail(error)
        finally:
            for task in self._tasks:
                task.cancel()
            for replica in self._replicas.values():
                replica.link.end(healthy=False)
            self._transport.withdraw(config)
            self._reader.shutdown(wait=False, cancel_futures=True)
            self._commits.close()

    async def _look(self, config: RunConfig) -> membership.NodesSeen | None:
        """Return the machines with their room. A Ray of this guest's own is asked only once, before any replica starts.

        Slurm and systemd signal that Ray too, and Ray aborts a process whose question it cancels as it ends.
        """
        if not self._transport.is_local:
            return await self._transport.look(config)
        self._unused = self._unused or await self._transport.look(config)
        if self._unused is None:
            return None
        taken = Counter(node for replica in self._replicas.values() for node in replica.link.nodes)
        views = (replace(view, room=max(0, view.room - taken[view.node])) for view in self._unused.nodes)
        return membership.NodesSeen(tuple(views), time.monotonic())

    def end(self, name: str, reason: str, *, fault: bool) -> None:
        """End a replica, if it has not ended. Another one takes its place."""
        if replica := self._replicas.pop(name, None):
            replica.link.end(healthy=False)
            self._say(f"replica {name} ends: {reason}")
            self._rebalance(membership.ReplicaGone(name, reason, fault))
            self._on_change()

    async def carry_out(self, order: Order, replies: Replies, is_asked: Callable[[], bool]) -> Answer | None:
        """Run an order behind those that its replica already has.

        Args:
            replies: What gets each reply as soon as there is one.
            is_asked: Function that returns whether a lead still waits for the order.

        Returns:
            The answer without its replies. None if the guest leaves before it has begun, or if the order is withdrawn.
        """
        replica = self._replicas.get(order.replica)
        try:
            if replica is None:
                raise ResourceError("it has ended on the guest's machine")
            if replica.turn.locked() and replica.step < order.step:
                self._run(order.replica, self._fetch_ahead(order))
            async with replica.turn:
                await asyncio.shield(replica.started)
                if self.is_leaving or not is_asked():
                    return None
                if not (order.requests and records.is_record(order.requests[0])):
                    return await self._work(replica, order, replies, is_asked)
                for reply in await self._run_record(replica, order.requests[0]):
                    replies.add(reply)
                return Answer(order.number)
        except Exception as error:
            explained = self._explain(order.replica, error)
            self._lose(order.replica, explained, is_joining=any(map(records.is_record, order.requests)))
            return Answer(order.number, error=records.write_error(explained))

    async def _fetch_ahead(self, order: Order) -> None:
        """Read the last commit that an order needs while its replica is busy. The ledger of a bucket keeps it."""
        with suppress(LedgerError):  # the order's own read decides
            await self._read_commits(order.step - 1, order)

    async def _read_commits(self, start: int, order: Order) -> tuple[bytes, int]:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._reader, self._commits.read, start, order.step, order.head)

    async def _run_record(self, replica: _Replica, data: bytes) -> tuple[bytes, ...]:
        request = records.read_request(data, mail.GUEST_REQUESTS)
        if isinstance(request, mail.AskDtype):
            return (records.write_reply(await _watched(replica, replica.link.choose_dtype())),)
        if isinstance(request, mail.AwaitLoad):
            await asyncio.shield(self._begin_loading(replica, request.dtype))
            return (records.write_reply(None),)
        self._require_loaded(replica)
        if isinstance(request, records.Join) and request.floor:  # the lead's path is never opened
            request = replace(request, floor=self._commits.floor_folder)
        stage = _STAGES.get(type(request), Stage.REPLAYING)
        results = await self._with_progress(replica, stage, replica.link.ask(request))
        if isinstance(request, records.MakeTrainableFile):  # it may be large, and the lead uses only the first
            results[1:] = [b""] * (len(results) - 1)
        if isinstance(results[0], records.HandshakeReply):
            replica.swept = results[0].swept
        if isinstance(results[0], records.Position):
            self._has_joined = True
            replica.step = results[0].step
            self._rebalance(membership.ReplicaJoined(replica.link.name))
        return tuple(map(records.write_reply, results))

    async def _work(
        self, replica: _Replica, order: Order, replies: Replies, is_asked: Callable[[], bool]
    ) -> Answer | None:
        """Follow the ledger, and run the items in rounds of one for each process, or in sweeps of several."""
        link = replica.link
        self._require_loaded(replica)
        commits = b""
        while replica.step < order.step:
            try:
                commits, stop = await self._read_commits(replica.step, order)
            except StorageError:
                if self.is_leaving:
                    return None
                await asyncio.sleep(1.0)
                continue
            if stop < order.step or not order.requests:  # the last ones go along with the first item
                await _watched(replica, link.ask(records.CatchUp(commits)))
                commits = b""
            replica.step = stop
        items = [self._allowed(request) for request in order.requests]
        is_sweep = len({(item.kind, item.step) for item in items}) == 1 and items[0].kind in replica.swept
        at_once = len(link.nodes) * (MOST_SWEPT_ROUNDS if is_sweep else 1)
        for first in range(0, len(items), at_once):
            in_round = items[first : first + at_once]
            outcomes, _ = await _watched(replica, link.run_items(in_round, commits, extent_of(order.requests[first])))
            commits = b""
            for outcome in sorted(outcomes, key=lambda outcome: items.index(outcome.item)):
                replies.add(await asyncio.to_thread(encode_reply, outcome))  # it may copy hundreds of megabytes
            self._note_failures([outcome for outcome in outcomes if isinstance(outcome, Failed)])
            if not is_asked():
                return None
            if self.is_leaving or len(outcomes) < len(in_round):
                break
        self._rebalance(membership.StepCommitted())
        ends_run = any(item.kind is Kind.DIGEST for item in items)
        reports: tuple[bytes, ...] = ()
        if items and (ends_run or time.monotonic() - replica.reported >= _REPORT_INTERVAL):
            replica.reported = time.monotonic()
            reports = tuple(map(records.write_reply, await _watched(replica, link.ask(records.GetReport()))))
        return Answer(order.number, reports=reports)

    def _allowed(self, request: bytes) -> Item:
        """Return a work item as this guest runs it. A digest gives the same reply as a snapshot, and writes nothing."""
        item, commits = decode_request(request)
        if commits:
            raise records.MalformedRecord("The lead has sent commits, but a guest reads them only from the ledger.")
        if item.kind is Kind.SNAPSHOT and not self._terms.writes_snapshots:
            return item._replace(kind=Kind.DIGEST)
        return item

    def _require_loaded(self, replica: _Replica) -> None:
        if replica.loaded is None or not replica.loaded.done():
            raise records.MalformedRecord("The lead has sent a request before the model is loaded.")

    def _note_failures(self, failures: list[Failed]) -> None:
        for failure in failures:
            self._say(f"warning: replica {failure.replica} failed in the {failure.item}: {failure.reason}")
            if failure.fatal:
                self._fail(ConfigError(failure.reason, advice=failure.advice))

    def _begin_loading(self, replica: _Replica, dtype: str) -> asyncio.Task[None]:
        if replica.loaded is None:
            replica.loaded = self._run(replica.link.name, self._load(replica, dtype))
        return replica.loaded

    async def _load(self, replica: _Replica, dtype: str) -> None:
        await asyncio.shield(replica.started)
        await self.store_is_up.wait()
        link = replica.link
        config = link.config.with_dtype(dtype)
        if self._terms.code:  # other machines of the guest's cluster lack the accepted copy
            folder, *_ = await _watched(replica, link.ask(records.KeepCode(self._terms.code)))
            config = config.model_copy(update={"task": config.task.model_copy(update={"functions_dir": folder})})
        link.run = self._run_address
        link.stores_tokens = self._terms.writes_snapshots and _are_uploads(config, self._run_address)
        await self._with_progress(replica, Stage.LOADING, link.load(link.name, config, self._terms.snapshots))
        self._say(f"replica {link.name} has loaded the model")

    async def _with_progress[Result](self, replica: _Replica, stage: Stage, call: Awaitable[Result]) -> Result:
        """Wait for the call that does a stage, and pass the replica's lines of progress on."""
        link = replica.link
        numbers = itertools.count()
        throttle = Throttle()

        def note_progress(line: str) -> None:
            if throttle.is_due(line):
                self._say(f"replica {link.name}: {line}")
            replica.progress = (next(numbers), line)  # the next heartbeat takes it to the lead

        result = await _watched(replica, link.reach(stage, call, on_progress=note_progress))
        replica.progress = None
        return result

    def _rebalance(self, event: membership.MembershipEvent) -> None:
        self.members, actions = rebalance(self.members, event, time.monotonic())
        for action in actions:
            match action:
                case membership.Launch(name, node, others) if not self.is_leaving:
                    self._launch(name, (node, *others))
                case membership.Leave(name) | membership.Cancel(name):
                    self._run(name, self._drain(name))
                case membership.Note(text):
                    self._say(text)
                case membership.GiveUp(text):
                    self._fail(ResourceError(text, advice="fix the cause, and join again; --memory may help"))

    def _launch(self, name: str, nodes: tuple[str, ...]) -> None:
        config = self._terms.config
        link = self._transport.link(name, nodes, config, self._term)
        link.start()
        replica = self._replicas[name] = _Replica(link, self._run(name, link.reach(Stage.STARTING, link.claim())))
        if config.dtype != "auto":  # otherwise the lead says which
            self._begin_loading(replica, config.dtype)
        self._on_change()

    async def _drain(self, name: str) -> None:
        if replica := self._replicas.get(name):
            async with replica.turn:
                self.end(name, "its machine is about to be taken away", fault=False)

    def _run(self, name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Do something for a replica beside its orders. An error ends the replica."""
        return self._tasks.start(work, lambda error: self._lose(name, self._explain(name, error), is_joining=True))

    def _explain(self, name: str, error: BaseException) -> ZorayError:
        if isinstance(error, RoomTaken):
            return ResourceError("other work on the cluster took its CPUs or GPUs first")
        if name not in self._replicas and not isinstance(error, ZorayError):
            return ResourceError("it has ended on the guest's machine")
        return self._transport.explain(error, f"replica {name}")

    def _lose(self, name: str, error: ZorayError, is_joining: bool) -> None:
        """End a replica after an error. If none has joined yet, and nothing is short, the next would fail alike."""
        may_pass = self._has_joined or isinstance(error, ResourceError) or not self.store_is_up.is_set()
        if name in self._replicas and is_joining and not may_pass:
            self._fail(error)
        else:
            self.end(name, error.what, fault=self.store_is_up.is_set())

    def _fail(self, error: ZorayError) -> None:
        self.error = self.error or error
        self.is_leaving = True
        self._on_change()


async def _watched[Result](replica: _Replica, call: Awaitable[Result]) -> Result:
    """Wait for a call to a replica, and keep `standing` up to date. The next heartbeat takes that to the lead."""

    async def watch() -> None:
        while True:
            await asyncio.sleep(mail.HEARTBEAT)
            with suppress(replica.link.lost):  # the guest's own head is out of reach
                replica.standing = await replica.link.standstill()

    watching = asyncio.create_task(watch())
    try:
        return await call
    finally:
        watching.cancel()
        replica.standing = None


def _are_uploads(config: RunConfig, run: str) -> bool:
    """Return whether the data are uploads of the run. It must not get the tokens of any other file that it names."""
    uploads = f"{run.rpartition('/')[0]}/.inputs/"
    paths = [*listed(config.task.train), *listed(config.task.eval)]
    return is_uri(run) and all(path.startswith(uploads) and ".." not in path.split("/") for path in paths)


class _Commits:
    """Reads the ledger that the lead writes. One thread at a time may use it."""

    def __init__(self, store: RunStore) -> None:
        self.floor_folder = store.locate(FOLDER)
        self._store = store
        self._ledger: Ledger | None = None

    def read(self, start: int, stop: int, head: bytes) -> tuple[bytes, int]:
        """Return the first of the records from step `start` to `stop`, and the step after them.

        Raises:
            LedgerError: The commit before `stop` does not have the hash `head`.
        """
        if self._ledger is None or not self._ledger.follows(stop, head):  # it may have been cut
            self.close()
            self._ledger = self._store.open_ledger(quick=True)
            if not self._ledger.follows(stop, head):
                raise LedgerError(f"the lead has named a commit of step {stop - 1} that is not in the ledger")
        end = min(stop, self._ledger.end_of_chunk(start))
        return self._ledger.records(start, end), end

    def close(self) -> None:
        if self._ledger is not None:
            self._ledger.close()
        self._ledger = None
