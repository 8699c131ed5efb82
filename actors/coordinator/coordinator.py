"""The coordinator of a run: the one process that hands out passes and writes commits. It holds no weights.

This module is the actor that other processes call. `opening` brings the run to its first step, `loop` trains, and
`controls` has what `zoray scale` changes meanwhile.

The *supervisor*, the process of `zoray train`, may replace the coordinator at any moment
(`supervision.supervisor`). Each coordinator has a *term*, a fencing token: `term.check()` raises once
a newer coordinator has taken over, so it is called before writing.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

from actors.cluster.depot_on_ray import RoutesOnRay
from actors.cluster.pool import ReplicaPool
from actors.cluster.ray_transport import RayTransport
from actors.coordinator.controls import Controls
from actors.coordinator.loop import TrainingLoop
from actors.coordinator.opening import Closing, open_run
from actors.coordinator.parts import Parts, StoreCalls
from actors.fleet.fleet import Events, Fleet
from actors.metrics.describe import describe, describe_progress
from actors.metrics.exporter import Exporter
from actors.metrics.frontend import Frontend
from actors.metrics.journal import Journal
from actors.metrics.status import Progress, RunStatus
from actors.metrics.trackers import Trackers, require
from actors.protocol import messages
from actors.protocol.assign import usual_step
from actors.protocol.guests import is_believed
from actors.protocol.handover import Handover
from actors.protocol.messages import Finish
from actors.protocol.speeds import round_times
from actors.protocol.state import State
from actors.storage.doubts import DoubtsTable
from actors.storage.handover import HandoverFile, remove_handover
from actors.storage.keeper import Keeper
from actors.storage.routes import SnapshotRoutes
from zoray.errors import StoppedAtStart, ZorayError
from zoray.ledger.store.lock import Term
from zoray.run.folder import RunFolder
from zoray.run_file.load import with_memory
from zoray.schema import RunConfig
from zoray.schema.batch_schedule import Grow
from zoray.step.records import Kind


class Coordinator:
    """Coordinates one run. Ray makes it an actor, whose methods other processes call while `run` goes on.

    Args:
        path: Path or URI of the run.
        embedded: Whether Ray was started on this machine for this run alone.
        pool: Source of the replicas' processes, which may reuse them for other runs. By default they end with this run.
    """

    def __init__(self, config: RunConfig, path: str, embedded: bool = False, pool: ReplicaPool | None = None) -> None:
        self.folder = RunFolder(path)
        self.lock = self.folder.store.lock()
        self.term = self.lock.term
        self.events: Events = asyncio.Queue()
        self.exporter = Exporter(self.folder.name, config.model, config.max_steps, config.estimator)
        trackers = Trackers(config, self.folder)
        self.journal = Journal(
            self.folder,
            self.exporter,
            config.max_steps,
            trackers,
            config.task.metric,
            config.reward_names,
            config.privacy is not None,
        )
        pool = pool or ReplicaPool(keep=False, embedded=embedded, run=self.folder.name)
        self._transport = RayTransport(pool, self.journal)
        self._in_store = StoreCalls(self.folder.store)
        self._frontend = Frontend(self)
        self._routes = SnapshotRoutes()
        self._closing = Closing(AsyncExitStack(), AsyncExitStack())
        self._training: TrainingLoop | None = None
        self._make_fleet(config, None, None)  # a fleet that stays empty, for the status before a term

    @property
    def config(self) -> RunConfig:
        return self.controls.config

    @property
    def grow(self) -> Grow | None:
        return self.controls.grow

    @property
    def training(self) -> TrainingLoop:
        """Return the training loop, which `prepare` has made."""
        assert self._training is not None
        return self._training

    @property
    def state(self) -> State | None:
        """Return the state of the training loop, or None while the run starts."""
        return self._training.state if self._training else None

    @property
    def finish(self) -> Finish | None:
        """Return how the run has ended, or None if it has not."""
        return self._training.finish if self._training else None

    def sees(self, term: Term) -> bool:
        """Return whether this machine sees the same run folder as the supervisor, which has issued `term`."""
        return self.folder.store.shows(term)

    def poll(self, version: int) -> tuple[RunStatus, object]:
        """Return the status, and the changes to the run's store since `version`, for the supervisor's `store.adopt`."""
        return self.status(), self.folder.store.changes_since(version)

    async def prepare(self, resume: bool = False, term: Term | None = None) -> Progress:
        """Start or adopt replicas, and create or open the ledger. `progress` says meanwhile what is being done.

        Args:
            resume: Whether to continue the run's existing ledger. Otherwise a new ledger is created.
            term: Term from a supervisor, which holds the run's lock. Without one, this coordinator takes the lock.

        Raises:
            ZorayError: The run cannot start, or another coordinator has it.
        """
        self.term = term or (await self._in_store(self.lock.acquire)).term
        await self._in_store(self.folder.store.begin_writing, self.term)
        self.term.check()
        self.journal.write_during(self.term)
        before = self.folder.read_state()
        try:
            require(self.config, socket.gethostname())
            self._routes = RoutesOnRay(self.folder, self.config, self.term, self.journal.say)
            note = HandoverFile(self.term, self.config.replicas) if self.term.supervised else None
            handover = note.read() if note else None
            if handover is not None and not resume:  # without a ledger, the old replicas' state is unknown, so they end
                handover = replace(handover, leaving=tuple(handover.replicas))
            self._make_fleet(self.config, note, handover)
            if handover is not None:
                self.exporter.count_faults(handover.counters)  # before the first scrape, or they would seem to recur
                await self._in_store(self.journal.carry_on_counting)
            await self._frontend.serve(before.get("metrics_url", ""))
            parts = self._parts()
            ledger, state = await open_run(parts, self._frontend, self.status, self._closing, resume, handover)
            self._training = TrainingLoop(parts, ledger, state, self.report)
            self.fleet.admit(ledger, state.workers)
        except BaseException as error:
            if isinstance(error, ZorayError) and not isinstance(error, StoppedAtStart):
                await self._frontend.export_failure("failed")
            if resume and self.term.holds():
                with suppress(OSError):
                    self.folder.write_state(before)  # how the run ended is still true
            await self._close()
            raise
        return self.progress()

    async def run(self) -> Finish:
        """Train every step from the ledger's end to `max_steps`, and close the run. `prepare` comes first."""
        try:
            return await self.training.run()
        finally:
            if self.finish is not None:
                await self._frontend.export_end(self.finish)
            await self._close()

    def stop(self) -> None:
        """End the run at its last commit, or during its start. A second call skips the final comparison of weights."""
        self.events.put_nowait(messages.StopRequested())
        self._hand_over(stopping=True)
        self._frontend.note_stop()
        self.fleet.stop_start()

    def scale(self, target: int, memory: str | None = None, grow: bool | None = None) -> RunStatus:
        """Change the number of replicas as `Controls.scale` does, and return the status from before."""
        before = self.status()
        seconds = round_times(self.state, Kind.PASS) if self.state else {}
        self.controls.scale(before.progress.step, target, memory, grow, seconds)
        self._frontend.warn_of_idle_replicas(target, before.progress.step)
        return before

    def choose_machines(self, exclude: Sequence[str] = (), admit: Sequence[str] = ()) -> None:
        """Keep replicas off some machines or GPUs, and admit others again, as `Controls.choose_machines` does."""
        self.controls.choose_machines(self.status(), exclude, admit)

    def progress(self) -> Progress:
        """Return where the run is, and what it is doing; also while it is being prepared."""
        fleet = self.fleet
        joining = fleet.joining.activity
        progress = describe_progress(self.journal.progress, fleet.members, self.state, joining, fleet.evaluated)
        if self._in_store.is_waiting and (trouble := self.folder.store.trouble()):
            return replace(progress, activity=trouble)
        return progress

    def status(self) -> RunStatus:
        """Return where the run and its replicas are."""
        return describe(
            self.folder.name,
            self.finish,
            self.fleet.members,
            self.state,
            self.fleet.handshake.replies,
            self.progress(),
            time.monotonic(),
            self.grow,
            self.term.guest,
        )

    async def report(self, record: messages.StepRecord) -> None:
        """Log and export a step that is committed. No event is handled before this returns.

        The next step's first requests have gone already, unless a subclass overrides this method.
        """
        self.term.check()
        self.journal.report(record)
        self.fleet.step_committed()
        state = self.training.state
        if not self.config.privacy:  # the log names the limit, and must tell no durations
            self.fleet.stalls.usual_step = usual_step(state)
        self.training.parts.keeper.note(record, self.training.ledger)
        useful_size = self.journal.progress.useful_batch_size
        if record.pacing is not None and record.pacing.useful_size != useful_size:
            self.events.put_nowait(messages.NoiseMeasured(useful_size))
        self.controls.follow_noise(state)
        self.folder.store.note_status(self.status)
        if record.evaluation is not None:  # after a crash, the next coordinator would not evaluate this step again
            await self._in_store(self.folder.store.flush)
        if record.update is not None and not record.update.commit.applied:
            self.fleet.ask_for_reports()  # they may know why nothing was learned

    def _make_fleet(self, config: RunConfig, note: HandoverFile | None, handover: Handover | None) -> None:
        """Make the fleet of the present term and its controls, with what the previous coordinator has left."""
        memory = note and note.memory
        of_replicas = with_memory(config, memory) if memory else config
        self.fleet = Fleet(of_replicas, self.term, self.journal, self.events, self._transport, self._routes, handover)
        self.fleet.stalls.is_believed = lambda name: (
            self.state is None or is_believed(self.state, name, time.monotonic())
        )
        self.fleet.observers.append(self._hand_over)
        self.controls = Controls(config, self.fleet, note)

    def _parts(self) -> Parts:
        keeper = Keeper(self.folder, self.config, self.term.check, self.journal.warn)
        doubts = DoubtsTable(self.folder)
        return Parts(self.term, self.folder, self._in_store, self.journal, self.fleet, self.controls, keeper, doubts)

    def _hand_over(self, stopping: bool = False) -> None:
        if self.controls.handover_file is not None and self.finish is None:
            self.controls.handover_file.update(self.fleet.members, self.state, stopping)

    async def _close(self) -> None:
        """End the replicas, write down how the run ended, and release its lock."""
        holds = self.term.holds()
        self._frontend.stop_relay()
        async with AsyncExitStack() as cleanup:  # all of these are done, in reverse order, even if one fails
            cleanup.push_async_callback(self._in_store, self.folder.store.end_writing, self.lock)
            cleanup.push_async_callback(self._frontend.close_server)
            cleanup.push_async_exit(self._closing.after_fleet)
            if holds:
                cleanup.push_async_callback(asyncio.to_thread, self.journal.close)  # trackers may take a while
                cleanup.callback(remove_handover, self.term)
            cleanup.push_async_callback(self._routes.close)
            cleanup.push_async_callback(self.fleet.close)
            cleanup.push_async_exit(self._closing.before_fleet)
            if self.finish is not None and holds:
                with suppress(OSError):
                    self.journal.finish(self.finish)
                    self._frontend.write_state(self.finish.reason, step=self.finish.step, text=self.finish.text)
