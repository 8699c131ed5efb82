"""Brings a replica's processes to the run's step: loads the model, compares identities, and replays commits."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Mapping
from dataclasses import replace
from functools import cached_property, partial
from weakref import WeakKeyDictionary

from actors.fleet.stalls import Stalls
from actors.membership.names import replica_guest
from actors.metrics.journal import Journal
from actors.storage.routes import SnapshotRoutes
from actors.storage.self_checks import SelfChecks
from actors.transport import records
from actors.transport.comparison import Comparison, is_here, missing_files_error
from actors.transport.link import Link, Stage
from actors.transport.records import HandshakeReply
from zoray.errors import ResourceError
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.run.identity import check_newcomer
from zoray.run.upgrade.data_digests import record_digest
from zoray.schema import RunConfig
from zoray.schema.head_start import head_start
from zoray.system.progress import Throttle

_COMMITS_AT_ONCE = 512
"""Commits in one request to a replica that joins."""

_COMMITS_WITH_FIRST_REQUEST = 2
"""Most commits that come along with a replica's first work, in place of a request of their own."""


class Handshake:
    """Brings replicas into one run. A replica that has been through it before does no part of it again.

    Attributes:
        replies: Handshakes of the replicas that have loaded the model, by name.
        trainable_file: The run's core.safetensors. In a new run, the first replica makes it.
        dtype: The run's dtype. While it is `auto`, the first replica that is asked chooses it.
        comparison: What refuses a replica whose model or data are not the run's.
        recorded: Header of the ledger, if the run has begun before.
        replaying: Number of replicas that load a snapshot or replay now. No commits are dropped meanwhile.
        routes: What gives each replica its addresses of the snapshots.
    """

    def __init__(self, config: RunConfig, routes: SnapshotRoutes, journal: Journal, stalls: Stalls) -> None:
        self.replies: dict[str, HandshakeReply] = {}
        self.trainable_file = b""
        self.dtype: str = config.dtype
        self.comparison = Comparison(config.sites or ())
        self.recorded: Header | None = None
        self.replaying = 0
        self.routes = routes
        self._missing_probes = WeakKeyDictionary[Link, list[str]]()  # of `routes`
        self._base_digests: dict[str, str] = {}  # by checksum, also from replicas that have ended
        self._sites = config.sites or ()
        self._snapshots = journal.folder.snapshots_of(config)
        self._journal = journal
        self._stalls = stalls
        self._makers: dict[str, asyncio.Future[None]] = {}  # the replicas that make the file, and the end of that
        self._has_asked_for_file = False
        self._self_checks = SelfChecks(journal.folder.store)
        self._throttle = Throttle()

    @cached_property
    def first(self) -> asyncio.Future[HandshakeReply]:
        """Return the handshake that stands for the run: the first replica's, or one made of those of all sites."""
        return asyncio.get_running_loop().create_future()

    @cached_property
    def ledger(self) -> asyncio.Future[Ledger]:
        """Return the run's ledger, for which replicas wait before they replay. A new run makes it from `first`."""
        return asyncio.get_running_loop().create_future()

    def expect(self, header: Header, trainable_file: bytes) -> None:
        """Let only replicas join that have the data and the dtype with which the run began."""
        self.trainable_file = trainable_file
        self.dtype = header["mathematics"]["dtype"]  # a takeover may be given `auto`
        self.comparison = Comparison(self._sites, header)
        self.recorded = header

    async def bring_in(self, replica: Link) -> int:
        """Load the model, the newest snapshot and the commits after it. Return the step of the weights.

        Raises:
            ZorayError: The replica cannot load the model or the data, differs from the others, or hangs.
            Exception: `Link.lost`, if it has died.
        """
        if not replica.may_found:
            await asyncio.wait([self.first])
        config = await self._load(replica)
        await self._compare(replica, config)
        ledger = await asyncio.shield(self.ledger)
        await self._self_checks.store()
        self.replaying += 1
        try:
            return await self._restore(replica, ledger)
        finally:
            self.replaying -= 1

    async def bring_back(self, replica: Link) -> int | None:
        """Restore a joined replica after a rewind. Return the step of its weights, or None if it must load anew."""
        ledger = self.ledger.result()
        self.replaying += 1
        try:
            request = records.GoBack(*await self._usable_snapshots(replica, ledger))
            if not await self._ask(replica, Stage.REPLAYING, request):
                return None
            return await self._follow_ledger(replica, ledger, 0)
        finally:
            self.replaying -= 1

    async def _usable_snapshots(self, replica: Link, ledger: Ledger) -> tuple[Mapping[int, tuple[str, bytes]], str]:
        """Return the digests that replicas have agreed on, and a replica's address of the floor's snapshots."""
        folder = self._journal.folder
        agreed = await folder.store.off_loop(folder.agreed_digests, ledger, True)
        missing = self._missing_probes.get(replica, [])
        return agreed, await self.routes.address("floor", ledger.floor_folder, missing) if ledger.floor else ""

    async def _restore(self, replica: Link, ledger: Ledger) -> int:
        request = records.Join(ledger.header, ledger.genesis, *await self._usable_snapshots(replica, ledger))
        joined = await self._ask(replica, _stage_at(ledger), request)
        self._journal.warn(*joined.warnings)
        return await self._follow_ledger(replica, ledger, joined.step)

    async def _follow_ledger(self, replica: Link, ledger: Ledger, snapshot: int) -> int:
        """Check that a replica's weights are those of a step in the ledger, and replay the later steps."""
        folder = self._journal.folder
        position = await self._ask(replica, _stage_at(ledger), records.GetPosition())
        step = position.step
        if step < ledger.first_step:
            what = f"it could load no snapshot from step {ledger.floor_step} on, and earlier commits are dropped"
            raise ResourceError(what, advice=f"see the warnings in the log, and check {ledger.floor_folder}")
        if not 0 <= step <= ledger.next_step or position.head != await folder.store.off_loop(ledger.hash_before, step):
            raise ResourceError("it has applied commits that were removed from the ledger")
        if snapshot and snapshot == step:
            self._journal.say(f"replica {replica.name} has loaded the snapshot of step {step}")
        return await self._replay(replica, ledger, step)

    async def _load(self, replica: Link) -> RunConfig:
        """Let a replica load the model and the data. Return its configuration, with the run's dtype."""
        if replica.config.dtype == "auto" and self.dtype == "auto":
            chosen = await self._reach(replica, Stage.LOADING, replica.choose_dtype())
            if self.dtype == "auto":  # or another replica has been faster
                self.dtype = chosen
        config = replica.config.with_dtype(self.dtype)
        replica.run = self._journal.folder.address
        await self._reach(replica, Stage.LOADING, self._load_files(replica, config))
        return config

    async def _load_files(self, replica: Link, config: RunConfig) -> None:
        """Load the model and the data, unless the replica's machine lacks files that this one has."""
        needed = [path for path in config.files if path not in config.trainable_rule.files]  # one replica reads those
        here = await asyncio.to_thread(lambda: [path for path in needed if path.startswith("/") and is_here(path)])
        of_run = self.routes.probes()
        missing = await replica.missing_files([*of_run, *here])
        if inputs := [path for path in missing if path not in of_run]:
            raise missing_files_error(config, inputs, socket.gethostname())
        self._missing_probes[replica] = missing
        snapshots = await self.routes.address("snapshots", self._snapshots, missing)
        await replica.load(replica.name, config, snapshots, self.comparison.digests.get(config.site or "", ""))

    def _say_progress(self, replica: Link, line: str) -> None:
        """Log a line now and then for each phase, whichever replicas are in it."""
        if not self.ledger.done():  # a run that still prepares its data or its model is not stalled
            self._journal.exporter.note_preparation()
        # A private run's log tells no durations, and only data that take some seconds have a line.
        if not replica.config.privacy and self._throttle.is_due(line):
            self._journal.say(f"replica {replica.name}: {line}")

    async def _await_trainable_file(self, replica: Link, config: RunConfig) -> None:
        """Let one replica make the run's file while the others wait. If it dies or is stuck, the next one tries."""
        while not (self.trainable_file or self._has_asked_for_file):
            if not all(self._stalls.is_stuck(name) for name in self._makers):
                await asyncio.wait(self._makers.values(), timeout=1.0, return_when=asyncio.FIRST_COMPLETED)
                continue
            has_file = config.trainable_rule.has_file or head_start(config) == "probe"
            if not (has_file or replica.round_trip.is_short):
                return
            stage = Stage.TRAINABLE if has_file else Stage.LOADING
            self._makers[replica.name] = asyncio.get_running_loop().create_future()
            try:
                self._take_file(await self._ask(replica, stage, records.MakeTrainableFile()))
            finally:
                self._makers.pop(replica.name).set_result(None)

    def _take_file(self, made: bytes) -> None:
        self.trainable_file = self.trainable_file or made  # a stuck replica may deliver after its stand-in
        self._has_asked_for_file = True

    async def _compare(self, replica: Link, config: RunConfig) -> None:
        """Get the handshake of a replica that has loaded, and compare it with this process and the other replicas."""
        await self._await_trainable_file(replica, config)
        stage = Stage.VLLM if config.engine_rule.has_server else Stage.CHECKING
        self_checks = await self._self_checks.read(has_begun=self.recorded is not None)
        request = records.Identify(self.trainable_file, False, dict(self._base_digests), self_checks)
        by_rank = await self._reach(replica, stage, replica.ask(request))
        reply = replace(by_rank[0], pids=tuple(pid for process in by_rank for pid in process.pids))
        who = f"replica {replica.name}"
        check_newcomer(reply.identity, config, who)
        kept = replica.checked(reply, config, self.recorded)
        is_known = self.comparison.digests.get(config.site or "")
        self.comparison.add(config, reply, who)
        if self.recorded is not None and not is_known:
            store = self._journal.folder.store
            record = partial(record_digest, self.recorded, store, config.site or "", reply.identity.data)
            self._journal.warn(*await store.off_loop(record))
        self._journal.note_held_out(config.site or "", reply.eval_digest)
        if reply.also_trained is not None and not replica_guest(replica.name):
            self._journal.also_trained = reply.also_trained
        if not self.first.done() and not self.comparison.missing:
            self.first.set_result(self.comparison.of_run())
        self.replies[replica.name] = kept
        replica.runs_jointly = kept.runs_jointly
        if kept.self_check and not replica_guest(replica.name):  # a stranger tells no other replica how to compute
            self._self_checks.add(*kept.self_check)
        if kept.base_checksum:
            self._base_digests[kept.base_checksum] = kept.identity.base
        self._journal.warn(*self.comparison.warnings, *reply.warnings)

    async def _replay(self, replica: Link, ledger: Ledger, step: int) -> int:
        while ledger.next_step - step > _COMMITS_WITH_FIRST_REQUEST:
            stop = min(ledger.end_of_chunk(step), step + _COMMITS_AT_ONCE)
            if replica.round_trip.reads_ledger:
                stop = ledger.next_step
                step = stop - 1
            is_last = stop == ledger.next_step
            commits = await self._journal.folder.store.off_loop(ledger.records, step, stop)
            self._journal.exchanged(sent=len(commits))
            step = await self._ask(replica, Stage.REPLAYING, records.CatchUp(commits))
            if is_last:
                break  # what was committed meanwhile comes along with its first request
        return step

    async def _ask[Result](self, replica: Link, stage: Stage, request: records.Request[Result]) -> Result:
        """Let all processes of a replica run the request of a stage. Return the reply of the first."""
        return (await self._reach(replica, stage, replica.ask(request)))[0]

    async def _reach[Result](self, replica: Link, stage: Stage, call: Awaitable[Result]) -> Result:
        """Wait for the call that does a stage, and log the replica's progress meanwhile."""
        with self._stalls.awaiting(replica, stage.name, stage.value):
            result = await replica.reach(stage, call, on_progress=partial(self._say_progress, replica))
        if replica.has_ended:  # it was stuck until this reply, and its successor has joined meanwhile
            raise asyncio.CancelledError
        return result


def _stage_at(ledger: Ledger) -> Stage:
    return Stage.REPLAYING if ledger.next_step else Stage.JOINING
