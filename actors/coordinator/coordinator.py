"""The coordinator of a run: the one process that hands out passes and writes commits. It holds no weights.

`Coordinator.run` is the training loop on a cluster, as `zoray.train_steps` is in one process. It takes one event at a
time, asks the state machine (`actors.protocol`) what to do, and does it: assign passes, sum their results, append
the commit, report the step. Replicas may join, leave, die and straggle meanwhile.

The *supervisor*, the process of `zoray train`, may replace the coordinator at any moment
(`supervision.supervisor`). Each coordinator has a *term*, a fencing token: `term.check()` raises once
a newer coordinator has taken over, so it is called before writing.
"""

from __future__ import annotations

import asyncio
import gc
import math
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from actors.cluster.autoscaler import most_replicas
from actors.cluster.depot_on_ray import RoutesOnRay
from actors.cluster.pool import ReplicaPool
from actors.cluster.ray_transport import RayTransport
from actors.coordinator.settings import protocol_settings
from actors.fleet.fleet import Events, Fleet
from actors.guests.reception import Reception
from actors.membership.machine_record import Avoid
from actors.membership.messages import MachinesChosen
from actors.membership.rebalancing import check_target
from actors.membership.roster import gpu_of
from actors.metrics.describe import describe, describe_progress
from actors.metrics.exporter import Exporter
from actors.metrics.frontend import Frontend
from actors.metrics.journal import Journal
from actors.metrics.status import Progress, RunStatus
from actors.metrics.trackers import Trackers, require
from actors.protocol import messages
from actors.protocol.assign import usual_step
from actors.protocol.decide import MAX_SKIPPED_STEPS
from actors.protocol.doubts import Doubts
from actors.protocol.guests import is_believed
from actors.protocol.handover import Handover
from actors.protocol.messages import Finish
from actors.protocol.opening import initial_state
from actors.protocol.settled import settled_step
from actors.protocol.state import State
from actors.protocol.state_machine import transition
from actors.storage.doubts import DoubtsTable
from actors.storage.handover import HandoverFile, remove_handover
from actors.storage.keeper import Keeper
from actors.storage.scaling import (
    bad_devices,
    check_machines,
    excluded_machines,
    record_bad_devices,
    record_exclusions,
    record_scaling,
    recorded_bad_devices,
    remember,
    was_scaled,
    with_growth,
)
from actors.transport.records import HandshakeReply
from actors.transport.split_sum import SplitSum
from zoray.errors import LedgerError, ResourceError, StoppedAtStart, ZorayError
from zoray.ledger.commits import Pace
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import R
from zoray.ledger.store.lock import Term
from zoray.run.folder import RunFolder, storage_error
from zoray.run.identity import check_header
from zoray.run.interim import interim_steps
from zoray.run.skipped_steps import take_back_skipped
from zoray.run.verdict import STEPS_WITHOUT_SIGNAL, fault_of, lack_of_signal
from zoray.run_file.load import with_memory
from zoray.schema import RunConfig
from zoray.schema.rules import Grow
from zoray.step.pacing.history import largest_recorded_size
from zoray.system.devices import reuse_freed_memory

_GC_THRESHOLD = 100_000
"""Allocations between two garbage collections. Python's default of 700 slows a coordinator with many replicas."""

_REPORT_TIMEOUT = 5.0
"""Seconds that replicas have to say why their rewards fail, before the run ends."""

_TURNS_TO_SEND = 2
"""Turns of the event loop after which a request has gone: one for its replica's task, and one for those of shards."""

_KEPT_READS = 3
"""Number of ranges of commits that are cached. With a delay, replicas lack different ranges at the same time."""


class Coordinator:
    """Coordinates one run. Ray makes it an actor, whose methods other processes call while `run` goes on.

    Args:
        path: Path or URI of the run.
        embedded: Whether Ray was started on this machine for this run alone.
        pool: Source of the replicas' processes, which may reuse them for other runs. By default they end with this run.

    Attributes:
        grow: Current value of the key `grow`. `scale` changes it, and leaves `config` as it is.
    """

    _reducers: SplitSum | None = None  # the fleet's, once the ledger says that the sum can be split

    def __init__(self, config: RunConfig, path: str, embedded: bool = False, pool: ReplicaPool | None = None) -> None:
        self.config = config
        self.grow: Grow | None = config.grow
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
        transport = RayTransport(pool, self.journal)
        self.fleet = Fleet(config, self.folder.snapshots_of(config), self.journal, self.events, transport)
        self.fleet.stalls.is_believed = lambda name: (
            self.state is None or is_believed(self.state, name, time.monotonic())
        )
        self.fleet.on_change = self._note_change
        self._bad_devices: dict[str, int | None] = {}
        self._is_local = transport.is_local
        self.ledger: Ledger | None = None
        self.state: State | None = None
        self.finish: Finish | None = None
        self._frontend = Frontend(self)
        self._reception = Reception(self.folder.store.mailboxes(), self.fleet, self.journal, self.status)
        self._keeper = Keeper(self.folder, config, lambda: self.term.check(), self.journal.warn)
        self._handover_file: HandoverFile | None = None
        self._doubts = DoubtsTable(self.folder)
        self._was_scaled = False
        self._waits_for_store = False
        self._last_read: dict[tuple[int, int, bytes], bytes] = {}
        self._thread = ThreadPoolExecutor(1, "compute")  # one, so that an obsolete sum does not double the memory
        self._computing: asyncio.Task[None] | None = None

    async def run(self) -> Finish:
        """Train every step from the ledger's end to `max_steps`, and close the run. `prepare` comes first."""
        ticking = asyncio.create_task(self._tick())
        reuse_freed_memory()  # new pages for each copy of a message would take longer than the copy
        thresholds = gc.get_threshold()
        gc.set_threshold(_GC_THRESHOLD)
        was_frozen = gc.get_freeze_count() > 0
        gc.freeze()  # Ray asks for full collections while its store is busy, and they would visit every module
        try:
            finish = await self._loop(time.monotonic)
            if finish.reason == "done" and self.ledger is not None:
                await self._keeper.finish(self.ledger)
            if finish.lacks_rewards:
                self.finish = finish = await self._with_reward_failure(finish)
            return finish
        finally:
            gc.set_threshold(*thresholds)
            if not was_frozen:
                gc.unfreeze()
            ticking.cancel()
            self._cancel_computation()
            self._thread.shutdown(wait=False)
            if self.finish is not None:
                await self._frontend.export_end(self.finish)
            await self._close()

    async def _loop(self, clock: Callable[[], float]) -> Finish:
        """Run the training loop: take an event, decide, and carry the decisions out."""
        assert self.state is not None
        try:
            while self.finish is None:
                event = await self.events.get()  # collect losses, and hear of replicas that join or die
                if isinstance(event, ZorayError):
                    if not self.state.is_writing:
                        raise event
                    self.events.put_nowait(event)  # handle it after the write, so that the step is still reported
                    continue
                self.state, actions = transition(self.state, event, clock())  # decide
                if self._reducers is not None:
                    self.fleet.follow_step(self.state.step, len(self.state.settings.committer.passes))
                    if isinstance(event, messages.MachinesSilent) and event.since:
                        self._reducers.interrupt()
                for action in _requests_first(actions):
                    await self._carry_out(action)
                if (floor := self._keeper.ready) is not None:
                    await self._compact(floor, clock())
                self.exporter.update(self.fleet.members, self.state)
        except (OSError, ZorayError) as error:
            self.finish = self._failure(error)
        return self.finish

    async def _carry_out(self, action: messages.Action) -> None:
        """Do one thing that the state machine has decided."""
        assert self.ledger is not None
        match action:
            case messages.Assign(replica, items, first, extent):  # send passes, with the commits that they need
                self.fleet.assign(replica, items, await self._commits(first, action.reaches), extent)
            case messages.Compute():  # sum the slopes, or compare them
                self._compute(action)
            case messages.AppendCommit(commit):  # write
                self.term.check()
                self._record_doubts()
                await self._in_store(self.ledger.append, commit)
                self.events.put_nowait(messages.CommitDurable(commit.step))
                if self._reducers is not None and self._reducers.cut and self.config.delay:  # replicas are still busy
                    self._reducers.spread(await self._commits(commit.step, commit.step + 1))
            case messages.Report(record):
                for _ in range(_TURNS_TO_SEND):
                    await asyncio.sleep(0)
                await self.report(record)
                await self._require_signal(record)
            case messages.Rewind(step):
                await self._rewind(step)
            case messages.Release():
                if action.fault:
                    self._record_doubts()
                self.fleet.release(action)
            case Avoid():
                self.fleet.avoid(action)
            case messages.Warn(text):
                self.journal.warn(text)
            case Finish("done"):
                self._record_doubts(action)
                self.finish = await self._judged(action)
            case Finish():
                self._record_doubts(action)
                self.finish = replace(action, text=self.fleet.failed_passes.explained(action.text))

    def _record_doubts(self, finish: Finish | None = None) -> None:
        """Write down what a resume must know of the checks. Call it before a commit, and after a rewind."""
        assert self.state is not None
        self.term.check()
        reason = finish and finish.reason
        doubts = Doubts() if reason == "done" else Doubts.of(self.state)
        # A run that has given up on its digests has taken their steps back.
        self._doubts.update(self.state.step, replace(doubts, digests=()) if reason == "numerics" else doubts)

    async def _require_signal(self, record: messages.StepRecord) -> None:
        """End a run that has had no signal, once this coordinator has made `STEPS_WITHOUT_SIGNAL` steps of it."""
        assert self.state is not None
        is_due = record.step + 1 == self.state.started + STEPS_WITHOUT_SIGNAL and not self.state.is_complete
        if is_due and (fault := await self._in_store(lack_of_signal, self.folder)):
            self.finish = Finish("numerics", record.step + 1, *fault)

    async def _judged(self, finish: Finish) -> Finish:
        """Return the end of a complete run, as a failure if its weights are not good to use."""
        takes_best = self.config.load_best_model_at_end
        fault = await self._in_store(fault_of, self.folder, self.config.task.metric, finish.step, takes_best)
        return replace(finish, reason="numerics", text=fault.what, advice=fault.advice) if fault else finish

    async def _compact(self, floor: int, now: float) -> None:
        """Delete the commits before the snapshot of step `floor`, unless a rewind or a replica may still need them."""
        assert self.state is not None and self.ledger is not None
        expects_more = len(self.fleet.members.everyone) > len(self.state.present)
        if floor > settled_step(self.state, expects_more) or self.fleet.handshake.replaying:
            return
        self._waits_for_store = True
        try:
            await self._keeper.drop(self.ledger)
        finally:
            self._waits_for_store = False
        self.state, actions = transition(self.state, messages.Compacted(self.ledger.floor_step), now)
        for action in actions:
            await self._carry_out(action)

    async def _commits(self, first: int, stop: int) -> bytes:
        """Return the encoded commits of `range(first, stop)`.

        Most replicas lack the same range. It is cached, so that their requests go out together, with no read in
        between.
        """
        assert self.ledger is not None
        if first >= stop:
            return b""
        place = (first, stop, self.ledger.head)
        if place not in self._last_read:
            others = [(other, data) for other, data in self._last_read.items() if other[2] == self.ledger.head]
            self._last_read = dict(others[1 - _KEPT_READS :])
            self._last_read[place] = await self._in_store(self.ledger.records, first, stop)
        return self._last_read[place]

    def _compute(self, request: messages.Compute) -> None:
        """Start a computation in a thread. If it blocked the loop, the supervisor would replace the coordinator."""

        async def run() -> None:
            self.events.put_nowait(await asyncio.get_running_loop().run_in_executor(self._thread, request.run))

        self._cancel_computation()
        self._computing = asyncio.create_task(run())

    def _cancel_computation(self) -> None:
        """Cancel the latest computation. If its thread has begun, that runs to its end, and the result is ignored."""
        if self._computing is not None:
            self._computing.cancel()

    async def _in_store(self, function: Callable[..., R], *arguments: Any) -> R:
        """Call a function that reads or writes the run's folder or bucket. A slow bucket does not block other calls."""
        self._waits_for_store = True
        try:
            return await self.folder.store.off_loop(function, *arguments)
        finally:
            self._waits_for_store = False

    def sees(self, term: Term) -> bool:
        """Return whether this machine sees the same run folder as the supervisor, which has issued `term`."""
        return self.folder.store.shows(term)

    def poll(self, version: int) -> tuple[RunStatus, object]:
        """Return the status, and the changes to the run's store since `version`, for the supervisor's `store.adopt`."""
        return self.status(), self.folder.store.changes_since(version)

    async def prepare(self, resume: bool = False, break_lock: bool = False, term: Term | None = None) -> Progress:
        """Start or adopt replicas, and create or open the ledger. `progress` says meanwhile what is being done.

        Args:
            resume: Whether to continue the run's existing ledger. Otherwise a new ledger is created.
            break_lock: Whether to take the run's lock from another machine, which may still be writing.
            term: Term from a supervisor, which holds the run's lock. Without one, this coordinator takes the lock.

        Raises:
            ZorayError: The run cannot start, or another coordinator has it.
        """
        self.term = term or (await self._in_store(self.lock.acquire, break_lock)).term
        await self._in_store(self.folder.store.begin_writing, self.term)
        self.term.check()
        self.journal.write_during(self.term)
        before = self.folder.read_state()
        handshake = self.fleet.handshake
        try:
            require(self.config, socket.gethostname())
            handshake.routes = RoutesOnRay(self.folder, self.config, self.term, self.journal.say)
            handover = self._inherit(resume)
            if handover is not None:
                await self._in_store(self.journal.carry_on_counting)
            await self._frontend.serve(before.get("metrics_url", ""))
            if resume:  # before the model is loaded, so that damaged files are reported at once
                self.ledger = await self._in_store(partial(self.folder.open_ledger, writable=True, quick=True))
                handshake.trainable_file = await self._in_store(self.folder.read_trainable_file, self.ledger)
                handshake.dtype = self.ledger.header["mathematics"]["dtype"]  # a takeover may be given `auto`
                self._keeper.claim(self.ledger.next_step)
                self.fleet.expect(self.ledger.header)
                self._was_scaled |= await self._in_store(was_scaled, self.folder)
                await self._remember_devices(is_takeover=handover is not None)
            self._frontend.start_relay()
            self._reception.open(self.config, self.term)
            first = await self.fleet.start(self.term, handover)
            self.term.check()
            await self._in_store(self._record_dtype)
            if self.ledger is None:
                self.ledger = await self._in_store(create_ledger, self.folder, first, handshake.trainable_file)
                self._keeper.claim(0)
            else:
                is_takeover = self.term.is_takeover or bool(self.term.guest)
                await self._in_store(continue_ledger, self.ledger, self.folder, self.config, first, is_takeover)
            await self._in_store(self._frontend.announce, self.ledger, first, self.fleet.members.target, resume)
            interim = interim_steps(self.config, first.tokens_per_example, first.eval_tokens)
            facts = first.is_quantized, first.trainable, interim
            self.state = await self._in_store(self._first_state, self.ledger, first.eval_batches, handover, *facts)
            self.fleet.admit(self.ledger, self.state.workers)
        except BaseException as error:
            if isinstance(error, ZorayError) and not isinstance(error, StoppedAtStart):
                await self._frontend.export_failure("failed")
            if resume and self.term.holds():
                with suppress(OSError):
                    self.folder.write_state(before)  # how the run ended is still true
            await self._close()
            raise
        return self.progress()

    def stop(self) -> None:
        """End the run at its last commit, or during its start. A second call skips the final comparison of weights."""
        self.events.put_nowait(messages.StopRequested())
        self._hand_over(stopping=True)
        self._frontend.note_stop()
        self.fleet.stop_start()

    def scale(self, target: int, memory: str | None = None, grow: bool | None = None) -> RunStatus:
        """Change the number of replicas while the run goes on, and return the status from before.

        Args:
            target: Number of replicas, including those that run already.
            memory: The section `memory`, as YAML, of the replicas that start from now on. None keeps it.
            grow: Whether the batch follows the replicas from the next step on. False ends any growth. None keeps it.

        Raises:
            ConfigError: The run cannot have this number of replicas, this memory, or a batch that grows.
        """
        before = self.status()
        config = None if memory is None else with_memory(self.config, memory)
        check_target(target)
        self._set_growth(grow)
        self._was_scaled = True
        if memory and self._handover_file is not None:
            self._handover_file.memory = memory
        self.fleet.scale(target, config)
        record_scaling(self.folder, before.progress.step, target, memory, grow)
        self._frontend.warn_of_idle_replicas(target, before.progress.step)
        return before

    def choose_machines(self, exclude: Sequence[str] = (), admit: Sequence[str] = ()) -> None:
        """Keep replicas off some machines or GPUs, also after a resume, and admit others again, whatever their faults.

        Raises:
            ConfigError: The run has no machine or GPU of such a name, or has no other.
        """
        status = self.status()
        check_machines(exclude, admit, status.machines | status.gpus)
        for change, names in (("excluded", exclude), ("admitted", admit)):
            for name in names:
                self.journal.say(f"{self.fleet.members.describe(name)} is {change} by `zoray scale`")
        self.fleet.choose_machines(MachinesChosen(frozenset(exclude), frozenset(admit)))
        record_exclusions(self.folder, status.progress.step, self.fleet.members.excluded)

    def progress(self) -> Progress:
        """Return where the run is, and what it is doing; also while it is being prepared."""
        fleet = self.fleet
        progress = describe_progress(self.journal.progress, fleet.members, self.state, fleet.activity, fleet.evaluated)
        if self._waits_for_store and (trouble := self.folder.store.trouble()):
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
        if self.state is not None and not self.config.privacy:  # the log names the limit, and must tell no durations
            self.fleet.stalls.usual_step = usual_step(self.state)
        if self.ledger is not None:
            self._keeper.note(record, self.ledger)
        useful_size = self.journal.progress.useful_batch_size
        if record.pacing is not None and record.pacing.useful_size != useful_size:
            self.events.put_nowait(messages.NoiseMeasured(useful_size))
        if self.grow == "noise" and not self._was_scaled:
            self._follow_noise()
        self.folder.store.note_status(self.status)
        if record.evaluation is not None:  # after a crash, the next coordinator would not evaluate this step again
            await self._in_store(self.folder.store.flush)
        if record.update is not None and not record.update.commit.applied:
            self.fleet.ask_for_reports()  # they may know why nothing was learned

    def _set_growth(self, grow: bool | None) -> None:
        """Turn growth on or off, or raise a `ConfigError` before anything has changed. None keeps it as it is."""
        if grow is None:
            return
        self.grow = with_growth(self.config, grow).grow
        self.events.put_nowait(messages.GrowthRequested(self.grow))
        if self._handover_file is not None:
            self._handover_file.grow = grow

    def _follow_noise(self) -> None:
        """With `grow: noise`, raise the number of replicas until each process has one pass of the grown batch."""
        assert self.state is not None
        pacing = self.state.settings.pacing
        extent = self.state.extent
        if pacing is None or extent is None or extent.size <= pacing.scheduled(self.state.step):
            return
        before = self.fleet.members
        target = math.ceil(extent.size / (pacing.first.pass_width * before.shards))
        # Ray's autoscaler adds all machines or none, so a request beyond the cluster's limit would get none at first.
        if (limit := most_replicas()) is not None:
            target = min(target, limit)
        if target > before.target:
            self.fleet.scale_up(target)
        if (target := self.fleet.members.target) > before.target:
            self.journal.say(f"the run asks for {target} replicas for its larger batch; `zoray scale` overrides that")

    def _inherit(self, resume: bool) -> Handover | None:
        """Return the previous coordinator's `Handover`, if any, and take its replicas. Keep it updated from now on."""
        if not self.term.supervised:
            return None
        self._handover_file = HandoverFile(self.term, self.config.replicas)
        handover = self._handover_file.read()
        if handover is None:
            return None
        if not resume:  # without a ledger, the state of the old replicas is unknown, so they are ended
            handover = replace(handover, leaving=tuple(handover.replicas))
        self._set_growth(self._handover_file.grow)
        memory = self._handover_file.memory
        self.fleet.inherit(handover, self.config if memory is None else with_memory(self.config, memory))
        self.exporter.count_faults(handover.counters)  # before the first scrape, or they would seem to happen again
        return handover

    async def _remember_devices(self, is_takeover: bool) -> None:
        """Keep off what earlier jobs have kept off. A run on the user's own machine keeps off GPUs only."""
        excluded = await self._in_store(excluded_machines, self.folder)
        recorded = await self._in_store(recorded_bad_devices, self.folder)
        self.fleet.members.excluded = frozenset(name for name in excluded if gpu_of(name) or not self._is_local)
        self._bad_devices = {name: faults for name, faults in recorded.items() if gpu_of(name) or not self._is_local}
        if not is_takeover:
            remember(self.fleet.members, self._bad_devices, time.monotonic())

    def _note_change(self) -> None:
        """Write down what a successor and a resume must know of the replicas and their devices."""
        self._hand_over()
        if self.ledger is not None and (devices := bad_devices(self.fleet.members)) != self._bad_devices:
            self.term.check()
            self._bad_devices = devices
            record_bad_devices(self.folder, self.ledger.next_step, devices)

    def _hand_over(self, stopping: bool = False) -> None:
        if self._handover_file is not None and self.finish is None:
            self._handover_file.update(self.fleet.members, self.state, stopping)

    def _first_state(
        self,
        ledger: Ledger,
        eval_batches: int,
        handover: Handover | None,
        is_quantized: bool = False,
        trained: int = 0,
        interim: int | None = None,
    ) -> State:
        end = read_end(ledger)
        config = self.config.model_copy(update={"grow": self.grow})
        of_run = protocol_settings(config, eval_batches, ledger.header, self.fleet.make_reducers, is_quantized, trained)
        if of_run.pacing is not None:  # so that a resume or a takeover keeps the batch
            of_run = replace(of_run, pacing=replace(of_run.pacing, useful_size=self.journal.progress.useful_batch_size))
        self._reducers = self.fleet.reducers
        paces = (end.pace, end.pace_before)
        workers = self.fleet.workforce.first_workers(self.fleet.members, of_run.pacing, ledger.next_step, *paces)
        # Skipped steps that a resume cannot take back must not end the run before its first pass.
        skipped = end.skipped
        if config.privacy and handover is None:
            skipped = 0
        elif skipped == MAX_SKIPPED_STEPS:
            skipped = min(skipped, ledger.next_step - ledger.floor_step)
        state = initial_state(
            replace(of_run, offloads=True, interim_steps=interim),
            ledger.next_step,
            ledger.head,
            skipped=skipped,
            method_state=end.method_state,
            now=time.monotonic(),
            secret=secrets.token_hex(16),
            pace=end.pace,
            workers=workers,
            reached=end.reached,
        )
        state.floor = ledger.floor_step
        doubts = self._doubts.read()
        if handover is None or not handover.step:  # otherwise the last coordinator knew them, and more
            state = doubts.continued(state)
        return state if handover is None else handover.continued(state)

    def _record_dtype(self) -> None:
        """Replace `dtype: auto` by the first replica's choice, also in config.yaml, before a ledger is created."""
        if self.config.dtype == "auto":
            self.config = self.config.with_dtype(self.fleet.handshake.dtype)
            self.folder.write_config(self.config)
            self.journal.say(f"dtype: auto is {self.config.dtype}, by the first replica's device")

    async def _with_reward_failure(self, finish: Finish) -> Finish:
        """Ask the replicas why the completions had no reward, and return `finish` with that cause in its text."""
        earlier = self.journal.reward_failure
        self.journal.reward_failure = ""
        self.fleet.ask_for_reports()
        deadline = time.monotonic() + _REPORT_TIMEOUT
        while not self.journal.reward_failure and time.monotonic() < deadline:
            await asyncio.sleep(0.1)
        cause = self.journal.reward_failure or earlier
        return replace(finish, text=f"{finish.text}: {cause}") if cause else finish

    async def _tick(self) -> None:
        """Let the state machine look for stragglers, ten times a second."""
        while True:
            await asyncio.sleep(0.1)
            if not self._waits_for_store:  # replies are not handled during that wait, and would seem late
                self.events.put_nowait(messages.Tick())

    async def _rewind(self, step: int) -> None:
        """Remove the commits from `step` on, and their rows in the tables, because a faulty replica contributed."""
        assert self.ledger is not None
        self.term.check()
        await self._in_store(self.ledger.cut, step)
        await self._in_store(self.journal.rewind, step)
        self._keeper.rewind()
        self.fleet.restart_joining()
        end = await self._in_store(read_end, self.ledger)
        rewound = messages.Rewound(step, self.ledger.head, end.skipped, end.method_state, end.pace, end.reached)
        self.events.put_nowait(rewound)

    def _failure(self, error: OSError | ZorayError) -> Finish:
        step = self.state.step if self.state is not None else 0
        if not isinstance(error, ZorayError):
            error = storage_error(error, Path(self.folder.address))
            error.advice = f"{error.advice}; then resume"
        if isinstance(error, ResourceError):
            return Finish("failed", step, error.what, error.advice, lacks_resources=True)
        return Finish("storage" if isinstance(error, LedgerError) else "failed", step, error.what, error.advice)

    async def _close(self) -> None:
        """End the replicas, write down how the run ended, and release its lock."""
        holds = self.term.holds()
        self._frontend.stop_relay()
        async with AsyncExitStack() as cleanup:  # all of these are done, in reverse order, even if one fails
            cleanup.push_async_callback(self._in_store, self.folder.store.end_writing, self.lock)
            cleanup.push_async_callback(self._frontend.close_server)
            if self.ledger is not None:
                cleanup.push_async_callback(self._in_store, self.ledger.close)
            if holds:
                cleanup.push_async_callback(asyncio.to_thread, self.journal.close)  # trackers may take a while
                cleanup.callback(remove_handover, self.term)
            cleanup.push_async_callback(self.fleet.handshake.routes.close)
            cleanup.push_async_callback(self.fleet.close)
            cleanup.push_async_callback(self._reception.close)
            if self.finish is not None and holds:
                with suppress(OSError):
                    self.journal.finish(self.finish)
                    self._frontend.write_state(self.finish.reason, step=self.finish.step, text=self.finish.text)


class LedgerEnd(NamedTuple):
    """What the state machine needs of the ledger's last commits.

    Attributes:
        skipped: Number of last commits in a row that changed no weight, at most `MAX_SKIPPED_STEPS`.
        method_state, pace: The fields of the last commit.
        pace_before: Pace of the commit before the last.
        reached: Largest batch size that the last commits record, or 0 if they record none.
    """

    skipped: int
    method_state: tuple[float, ...]
    pace: Pace | None = None
    pace_before: Pace | None = None
    reached: int = 0


def read_end(ledger: Ledger) -> LedgerEnd:
    """Read how a ledger ends."""
    last = list(ledger.commits(max(0, ledger.next_step - MAX_SKIPPED_STEPS)))
    if not last:
        return LedgerEnd(0, ())
    skipped = list(takewhile(lambda commit: not commit.applied, reversed(last)))
    before = last[-2].pace if len(last) > 1 else None
    return LedgerEnd(len(skipped), last[-1].method_state, last[-1].pace, before, largest_recorded_size(last))


def create_ledger(folder: RunFolder, first: HandshakeReply, trainable_file: bytes) -> Ledger:
    """Create the ledger of a new run, with the header that its first replica has made."""
    folder.write_trainable_file(trainable_file)
    return folder.store.create_ledger(first.header)


def continue_ledger(
    ledger: Ledger, folder: RunFolder, config: RunConfig, first: HandshakeReply, takeover: bool
) -> None:
    """Make the ledger of a run ready for its next step.

    Raises:
        ZorayError: The first replica has another model, data or configuration than the ledger.
    """
    check_header(ledger.header, first.identity, config, folder.store.locate("config.yaml"))
    if not takeover:
        take_back_skipped(ledger, folder, config)


def _requests_first(actions: Sequence[messages.Action]) -> list[messages.Action]:
    """Move each report behind the requests and sums that follow it, so that no replica waits while it is written."""
    ordered = list(actions)
    for at in range(len(ordered) - 1):
        if isinstance(ordered[at], messages.Report) and isinstance(ordered[at + 1], messages.Assign | messages.Compute):
            ordered[at : at + 2] = ordered[at + 1], ordered[at]
    return ordered
