"""Brings a replica's processes to the run's step: loads the model, compares identities, and replays commits."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable
from dataclasses import replace

from actors.cluster._site_replies import SiteReplies
from actors.cluster.processes import ReplicaProcesses, Stage
from actors.replica import HandshakeReply
from actors.reporting.journal import Journal
from actors.storage._access import off_loop
from actors.worker._inputs import check_held_out_data, check_training_data, is_here, missing_files_error
from actors.worker.progress_notes import take_progress_note
from zoray._core.identity import check_newcomer
from zoray._core.ledger.log import Ledger
from zoray._core.schema import RunConfig
from zoray.errors import ResourceError

_COMMITS_AT_ONCE = 512
"""Commits sent at a time to a replica that joins."""

_COMMITS_WITH_FIRST_REQUEST = 2
"""So few commits need no call of their own."""

_PROGRESS_INTERVAL = 3.0
"""Seconds between two looks at what a replica that loads says of its progress."""


class Handshake:
    """Brings replicas into one run. A replica that has been through it before does no part of it again.

    Args:
        snapshots: is the folder or URI where the run keeps its snapshots.

    Attributes:
        first: is the reply of the first replica that has loaded the model. All others must have its identity.
        ledger: is awaited by replicas before they replay. In a new run it is made from `first`.
        replies: holds the replies of the replicas that have loaded the model, by name.
        trainable_file: is the run's core.safetensors. In a new run, the first replica makes it.
        dtype: is the run's. While it is `auto`, the first replica that is asked chooses it.
        data_digest: is that of the training data. In a new run it is empty until there is a `first`.
    """

    def __init__(self, snapshots: str, journal: Journal) -> None:
        self.first: asyncio.Future[HandshakeReply] = asyncio.get_running_loop().create_future()
        self.ledger: asyncio.Future[Ledger] = asyncio.get_running_loop().create_future()
        self.replies: dict[str, HandshakeReply] = {}
        self.trainable_file = b""
        self._has_asked_for_file = False
        self.dtype = "auto"
        self.data_digest = ""
        self._site_replies = SiteReplies()
        self._snapshots = snapshots
        self._journal = journal
        self._making_core = asyncio.Lock()

    async def bring_in(self, replica: ReplicaProcesses) -> int:
        """Load the model, the newest snapshot and the commits after it. Return the step of the weights.

        Raises:
            ZorayError: it cannot load the model or the data, differs from the others, or hangs.
            RayError: it has died.
        """
        await self._load_and_compare(replica)
        ledger = await asyncio.shield(self.ledger)
        folder = self._journal.folder
        agreed = await off_loop(folder, folder.agreed_digests, ledger)
        joining = replica.call("join", ledger.header, ledger.genesis, agreed)
        snapshot_step, warnings = (await replica.reach(Stage.REPLAYING, joining))[0]
        self._journal.warn(*warnings)
        step, head = (await replica.reach(Stage.REPLAYING, replica.call("position")))[0]
        if step > ledger.next_step or head != await off_loop(folder, ledger.hash_before, step):
            raise ResourceError("it has applied commits that were removed from the ledger")
        if snapshot_step and snapshot_step == step:
            self._journal.say(f"replica {replica.name} has loaded the snapshot of step {step}")
        return await self._replay(replica, ledger, step)

    async def _load(self, replica: ReplicaProcesses, config: RunConfig) -> None:
        """Load the model and the data, unless the replica's machine lacks files that this one has."""
        needed = [path for path in config.files if path not in config.trainable_rule.files]  # one replica reads those
        here = await asyncio.to_thread(lambda: [path for path in needed if path.startswith("/") and is_here(path)])
        for missing in await replica.call("missing_files", here):
            if missing:
                raise missing_files_error(config, missing, socket.gethostname())
        digest = self._site_replies.data_digest(config.site) if config.site else self.data_digest
        await replica.load(replica.name, config, self._snapshots, digest)

    async def _load_and_compare(self, replica: ReplicaProcesses) -> None:
        if replica.config.dtype == "auto" and self.dtype == "auto":
            chosen = await replica.reach(Stage.LOADING, replica.choose_dtype())
            if self.dtype == "auto":  # or another replica has been faster
                self.dtype = chosen
        config = replica.config.with_dtype(self.dtype)
        who = f"replica {replica.name}"
        loading = replica.reach(Stage.LOADING, self._load(replica, config))
        await self._with_progress(replica, loading)
        async with self._making_core:  # if this replica dies meanwhile, the next one makes the file
            if not self.trainable_file and not self._has_asked_for_file:
                stage = Stage.TRAINABLE if config.trainable_rule.has_file else Stage.LOADING
                self.trainable_file = (await replica.reach(stage, replica.call("make_trainable_file")))[0]
                self._has_asked_for_file = True
        stage = Stage.VLLM if config.engine_rule.has_server else Stage.CHECKING
        by_row = self.first.done() and self.first.result().identity.proof.get("by_row", False)
        by_rank = await replica.reach(stage, replica.call("handshake", self.trainable_file, by_row))
        reply = replace(by_rank[0], pids=tuple(pid for process in by_rank for pid in process.pids))
        check_newcomer(reply.identity, config, who)
        if config.site:
            self._site_replies.add(config, reply, who)
            self._journal.warn(*self._site_replies.warnings)
            self._journal._site_digests[config.site] = reply.eval_digest
            if not self.first.done() and not self._site_replies.missing:
                self.first.set_result(self._site_replies.of_run())
        else:
            self._compare(config, reply, who)
        self.replies[replica.name] = reply
        self._journal.warn(*reply.warnings)

    def _compare(self, config: RunConfig, reply: HandshakeReply, who: str) -> None:
        check_training_data(config, reply.identity.data, self.data_digest)
        if not self.first.done():
            self.data_digest = reply.identity.data
            self.first.set_result(reply)
        self.first.result().identity.check(reply.identity, who)
        check_held_out_data(config, reply.eval_digest, self.first.result().eval_digest)

    async def _with_progress(self, replica: ReplicaProcesses, loading: Awaitable[None]) -> None:
        async def follow() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_INTERVAL)
                for actor in replica.actors:
                    if note := await asyncio.to_thread(take_progress_note, actor):
                        self._journal.say(f"replica {replica.name}: {note}")

        following = asyncio.create_task(follow())
        try:
            await loading
        finally:
            following.cancel()

    async def _replay(self, replica: ReplicaProcesses, ledger: Ledger, step: int) -> int:
        while ledger.next_step - step > _COMMITS_WITH_FIRST_REQUEST:
            stop = min(ledger.end_of_chunk(step), step + _COMMITS_AT_ONCE)
            is_last = stop == ledger.next_step
            commits = await off_loop(self._journal.folder, ledger.records, step, stop)
            self._journal.exchanged(sent=len(commits))
            step = (await replica.reach(Stage.REPLAYING, replica.call("catch_up", commits)))[0]
            if is_last:
                break  # what was committed meanwhile comes along with its first request
        return step
