"""The coordinator of a run: the one process that hands out passes and writes commits. It holds no weights.

`Coordinator.run` is the training loop. The same without a cluster::

    replicas = [zoray.Replica(copy.deepcopy(model), run_seed=0) for _ in range(2)]
    commit = None
    with open("commits.bin", "wb") as ledger:
        for step in range(1000):
            probes = []
            for k in range(16):  # hand out passes, and collect their losses
                replica = replicas[k % 2]  # any replica will do: all of them find the same
                probes.append(replica.probe(step, k, batch(step, k), epsilon=1e-3))
            commit = zoray.commit(step, probes, learning_rate=1e-4, after=commit)  # decide
            ledger.write(commit.encode())  # write
            for replica in replicas:  # tell
                replica.apply(commit)

The loop of a cluster does one thing at a time too. What it adds is that replicas join, leave, die and are late,
and that another coordinator may take over at any moment (`launch.supervisor`).
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import ray

from actors.exporter import Exporter
from actors.fleet import Events, Fleet
from actors.handover import Stored, read_handover, remove_handover, write_handover
from actors.journal import Journal
from actors.lock import RunLock, Term
from actors.pool import ReplicaPool
from actors.server import Server, serve, serve_in_place
from actors.status import Introduction, Progress, RunStatus, describe, first_estimate
from actors.trackers import Trackers, require
from zoray.config import RunConfig, with_memory
from zoray.errors import LedgerError, StoppedAtStart, ZorayError
from zoray.estimators import make_estimator
from zoray.identity import check_header
from zoray.ledger.log import Ledger
from zoray.protocol.handover import Handover
from zoray.protocol.kernel import transition
from zoray.protocol.membership import check_target
from zoray.protocol.messages import (
    AppendCommit,
    Assign,
    Avoid,
    CommitDurable,
    Finish,
    Kind,
    Release,
    Report,
    Rewind,
    Rewound,
    StepRecord,
    StopRequested,
    Tick,
    Warn,
)
from zoray.protocol.state import Phase, Settings, State, initial_state
from zoray.protocol.tolerance import Tolerance
from zoray.runs import RunFolder, storage_error
from zoray.stores import is_uri


class Coordinator:
    """One run. Ray makes it an actor, whose methods other processes call while `run` goes on.

    Args:
        path: the run's folder.
        embedded: Ray runs on this machine for this run alone.
        pool: starts the replicas' processes, and may keep them for other runs; by default they end with this one.
    """

    def __init__(self, config: RunConfig, path: str, embedded: bool = False, pool: ReplicaPool | None = None) -> None:
        self.config, self.folder = config, RunFolder(Path(path))
        self.lock = RunLock(self.folder.path)
        self.term = self.lock.term
        self.events: Events = asyncio.Queue()
        self.exporter = Exporter(self.folder.name, config.model, config.max_steps, config.estimator)
        trackers = Trackers(config, self.folder)
        self.journal = Journal(self.folder, self.exporter, config.max_steps, trackers, config.task.metric)
        pool = pool or ReplicaPool(keep=False, embedded=embedded)
        self.fleet = Fleet(config, str(self.folder.snapshots_of(config)), self.journal, self.events, pool)
        self.ledger: Ledger | None = None
        self.state: State | None = None
        self.finish: Finish | None = None
        self._server: Server | None = None
        self._stored: Stored | None = None
        self._memory: str | None = None

    async def run(self) -> Finish:
        """The training loop: every step from the ledger's end to `max_steps`. `prepare` comes first."""
        assert self.ledger is not None and self.state is not None
        ticking = asyncio.create_task(self._tick())
        try:
            while self.finish is None:
                event = await self.events.get()  # collect losses, and hear of replicas that join or die
                if isinstance(event, ZorayError):
                    raise event
                self.state, actions = transition(self.state, event, time.monotonic())  # decide
                for action in actions:
                    match action:
                        case Assign(replica, items, first):  # hand out passes, and tell the commits before them
                            step = items[0].step
                            commits = self.ledger.records(first, step) if first < step else b""
                            self.fleet.assign(replica, items, commits)
                        case AppendCommit(commit):  # write
                            self.term.check()
                            self.ledger.append(commit)
                            self.events.put_nowait(CommitDurable(commit.step))
                        case Report(record):
                            await self.report(record)
                        case Rewind(step):
                            self._rewind(step)
                        case Release(replica, reason, fault):
                            self.fleet.end(replica, reason, fault=fault)
                        case Avoid():
                            self.fleet.avoid(action)
                        case Warn(text):
                            self.journal.warn(text)
                        case Finish():
                            self.finish = action
                self.exporter.update(self.fleet.members, self.state)
        except (OSError, ZorayError) as error:
            self.finish = self._failure(error)
        finally:
            ticking.cancel()
            if self.finish is not None and self.finish.reason not in ("done", "stopped"):
                await self._export_failure(self.finish.reason)
            await self._close()
        return self.finish

    def sees(self, term: Term) -> bool:
        """Whether this machine has the run's folder as the supervisor has it."""
        return term.lock_path.exists() and term.job.encode() in term.lock_path.read_bytes()

    async def prepare(self, resume: bool = False, break_lock: bool = False, term: Term | None = None) -> Progress:
        """Start or adopt replicas, and create or open the ledger. `progress` says meanwhile what is being done.

        Args:
            resume: go on with the run's ledger; otherwise it gets a new one.
            break_lock: take the run from another machine that may still write it (see `RunLock.acquire`).
            term: from a supervisor, which has the run's lock. Without one, this coordinator takes the lock.

        Raises:
            ZorayError: the run cannot start, or another coordinator has it.
        """
        self.term = term or self.lock.acquire(break_lock).term
        self.term.check()
        self.journal.write_during(self.term)
        before = self.folder.read_state()
        try:
            require(self.config, socket.gethostname())
            handover = self._inherit(resume)
            url = await self._serve(before)
            self._write_state("starting", metrics_url=url)
            if resume:  # what is wrong with the files is said before the model is loaded
                self.ledger = Ledger.open(self.folder.ledger, writable=True, quick=True)
                self.fleet.core_file = self.folder.read_core(self.ledger)
            first = await self.fleet.start(self.term, handover)
            self.term.check()
            self.ledger = self._ledger_for(first)
            self._announce(first, url, resume)
            skipped, method_state = self._last_commits(self.ledger)
            self.state = initial_state(
                settings(self.config, first.eval_batches, self.ledger.header),
                self.ledger.next_step,
                self.ledger.head,
                skipped=skipped,
                method_state=method_state,
                now=time.monotonic(),
                secret=secrets.token_hex(16),
            )
            if handover is not None:
                self.state = handover.continued(self.state)
            self.fleet.admit(self.ledger)
        except BaseException as error:
            if isinstance(error, ZorayError) and not isinstance(error, StoppedAtStart):
                await self._export_failure("failed")
            if resume and self.term.holds():
                with suppress(OSError):
                    self.folder.write_state(before)  # how the run ended is still true
            await self._close()
            raise
        return self.progress()

    def stop(self) -> None:
        """End the run at the next step boundary, or before its first one; asked twice, at once."""
        self.events.put_nowait(StopRequested())
        self._hand_over(stopping=True)
        self.fleet.stop_start()

    def scale(self, target: int, memory: str | None = None) -> RunStatus:
        """Change the number of replicas while the run goes on; returns where the run was before.

        Args:
            target: replicas in all.
            memory: section `memory` of the replicas that are started from now on, as YAML; None: as it was.

        Raises:
            ConfigError: the run cannot have this number of replicas, or there is no such memory.
        """
        before = self.status()
        config = None if memory is None else with_memory(self.config, memory)
        check_target(target)
        self._memory = memory or self._memory
        self.fleet.scale(target, config)
        self._warn_of_idle_replicas(target)
        return before

    def progress(self) -> Progress:
        """Where the run is, and what it is doing; also while it is being prepared."""
        known, replicas = self.journal.progress, len(self.fleet.members.staying())
        remaining = known.remaining
        if remaining is None and self.state is not None:
            remaining = first_estimate(self.state, known)
        return replace(known, activity=self._activity(), replicas=replicas, remaining=remaining)

    def status(self) -> RunStatus:
        """Where the run and its replicas are."""
        fleet, progress = self.fleet, self.progress()
        return describe(
            self.folder.name, self.finish, fleet.members, self.state, fleet.introductions, progress, time.monotonic()
        )

    async def report(self, record: StepRecord) -> None:
        """Tell people of a step that is committed; nothing else happens before this returns."""
        self.term.check()
        self.journal.report(record)
        self.fleet.step_committed()
        if record.update is not None and not record.update.commit.applied:
            self.fleet.ask_for_reports()  # they may know why nothing was learnt

    def _inherit(self, resume: bool) -> Handover | None:
        """What the last coordinator of this job has left; from now on, the same is left for the next."""
        if not self.term.supervised:
            return None
        self.fleet.on_change = self._hand_over
        self._stored = read_handover(self.term)
        if self._stored is None:
            return None
        handover, self._memory = self._stored.handover, self._stored.memory
        if not resume:  # without a ledger, nothing says what the replicas have been told
            handover = replace(handover, leaving=tuple(handover.replicas))
        self.fleet.inherit(handover, self.config if self._memory is None else with_memory(self.config, self._memory))
        self.journal.carry_on_counting()
        self.exporter.count_faults(handover.counters)  # before the first scrape, or they would seem to happen again
        return handover

    def _hand_over(self, stopping: bool = False) -> None:
        """Write down for a successor what has changed."""
        if not self.term.supervised or self.finish is not None:
            return
        earlier = Handover(self.config.replicas) if self._stored is None else self._stored.handover
        handover = earlier.with_members(self.fleet.members)
        handover = handover if self.state is None else handover.with_state(self.state)
        stored = Stored(self.term.job, replace(handover, stopping=stopping or earlier.stopping), self._memory)
        if stored != self._stored:
            write_handover(self.term, stored)
            self._stored = stored

    async def _serve(self, before: Mapping[str, Any]) -> str:
        """Start the HTTP server; returns the URL of the metrics. A successor keeps the port if it can."""
        self.term.check()  # the server writes a new token
        if self.term.epoch == 1:
            self._server = serve(self, self.config.metrics_port)
        else:
            port = self.config.metrics_port or urlsplit(before.get("metrics_url", "")).port or 0
            self._server = await serve_in_place(self, port, wait=self.config.metrics_port > 0)
            if self.config.metrics_port not in (0, self._server.server_port):
                self.journal.warn(f"port {port} is still in use: metrics are on port {self._server.server_port}")
        # By number: the name of a pod or a laptop may resolve on no other machine.
        return f"http://{ray.util.get_node_ip_address()}:{self._server.server_port}/metrics"  # type: ignore[no-untyped-call]

    def _ledger_for(self, first: Introduction) -> Ledger:
        """The run's ledger, if the first replica fits it; or a new one."""
        if self.ledger is None:
            self.folder.write_core(self.fleet.core_file)
            return Ledger.create(self.folder.ledger, first.header)
        check_header(self.ledger.header, first.identity, self.config, str(self.folder.config_path))
        # A user who resumes has fixed the task's function, so steps that it gave no value for are made again.
        if self.config.task.functions and self.term.epoch == 1:
            self.ledger.cut(self.ledger.next_step - self._last_commits(self.ledger)[0])
        return self.ledger

    def _announce(self, first: Introduction, url: str, resume: bool) -> None:
        assert self.ledger is not None
        # With a linear probe, only the first step reads text, and no rate can be given.
        examples = 0 if self.config.trainable_rule.is_linear_probe else self.config.estimator_rule.examples
        tokens = examples * first.tokens_per_example
        self.journal.begin(self.ledger.next_step, url, tokens, first.weights, first.trainable)
        self.journal.warn(*self.ledger.warnings)
        self._warn_of_idle_replicas(self.fleet.members.target)
        how = f"taken over on {socket.gethostname()}" if self.term.epoch > 1 else "resumed" if resume else "started"
        self.journal.say(f"{how} at step {self.ledger.next_step}")
        shared = (
            first.identity.proof.get("by_row") and not self.config.engine_rule.is_external
        )  # or a warning says why not
        if shared and self.term.epoch == 1:
            self.journal.say("proved on the first batch: all directions of a pass can share one forward")
        self._write_state("running", metrics_url=url)

    def _warn_of_idle_replicas(self, replicas: int) -> None:
        if replicas > (passes := len(self.config.passes)):
            advice = f"in a new run, {self.config.estimator_rule.more_passes}"
            self.journal.warn(f"at most {passes} of {replicas} replicas work at a time, one on each pass; {advice}")

    def _activity(self) -> str:
        if self.state is None or not self.state.members:
            return self.fleet.activity
        done, total = self.state.progress_of(Kind.EVAL)
        if done < total:
            return f"evaluating {done}/{total} batches"
        if self.state.settings.keeps_batches and self.journal.progress.loss is None:
            return "reading the examples"
        return "comparing weights" if self.state.phase is Phase.CLOSING else "training"

    async def _tick(self) -> None:
        """Let the kernel look for late answers, ten times a second."""
        while True:
            await asyncio.sleep(0.1)
            self.events.put_nowait(Tick())

    def _rewind(self, step: int) -> None:
        """Remove the commits from `step` on, and whatever was made of them: a faulty replica took part."""
        assert self.ledger is not None
        self.term.check()
        self.ledger.cut(step)
        self.journal.rewind(step)
        self.fleet.restart_joining()
        skipped, method_state = self._last_commits(self.ledger)
        self.events.put_nowait(Rewound(step, self.ledger.head, skipped, method_state))

    def _last_commits(self, ledger: Ledger) -> tuple[int, tuple[float, ...]]:
        """How many null commits the ledger ends with (at most 5), and what the method remembers."""
        last = list(ledger.commits(max(0, ledger.next_step - 5)))
        skipped = len(list(takewhile(lambda commit: not commit.applied, reversed(last))))
        return skipped, last[-1].method_state if last else ()

    def _failure(self, error: OSError | ZorayError) -> Finish:
        step = self.state.step if self.state is not None else 0
        if isinstance(error, OSError):
            error = storage_error(error, self.folder.path)
            error.advice = f"{error.advice}; then resume"
        return Finish("storage" if isinstance(error, LedgerError) else "failed", step, error.what, error.advice)

    async def _export_failure(self, reason: str) -> None:
        """Let Prometheus see that the run has failed, before the metrics end with this process."""
        if self._server is not None and self.term.holds():
            self.exporter.failed(reason)
            await self._server.wait_for_scrape()

    def _write_state(self, state: str, **more: object) -> None:
        """Tell other processes who runs this run and where, or how it ended."""
        self.term.check()
        node = ray.get_runtime_context().get_node_id()
        who = {"host": socket.gethostname(), "pid": os.getpid(), "node": node, "epoch": self.term.epoch}
        at = datetime.now(UTC).isoformat(timespec="seconds")
        trainable = self.journal.progress.trainable
        self.folder.write_state({"state": state, "at": at, **who, "trainable": trainable, **more})

    async def _close(self) -> None:
        """End the replicas, write down how the run ended, and release its lock."""
        async with AsyncExitStack() as last:  # all of these are done, in reverse order, even if one fails
            last.callback(self.lock.release)
            if self._server is not None:
                last.push_async_callback(self._server.close)
            if self.ledger is not None:
                last.callback(self.ledger.close)
            if holds := self.term.holds():
                last.push_async_callback(asyncio.to_thread, self.journal.close)  # trackers may take a while
                last.callback(remove_handover, self.term)
            last.push_async_callback(self.fleet.close)
            finish = self.finish
            if finish is not None and holds:
                with suppress(OSError):
                    self.journal.finish(finish)
                    self._write_state(finish.reason, step=finish.step, text=finish.text)


def settings(config: RunConfig, eval_batches: int, header: Mapping[str, Any]) -> Settings:
    """What the kernel needs of a configuration, and of the header of the run's ledger."""
    return Settings(
        max_steps=config.max_steps,
        estimator=make_estimator(config).for_ledger(header),
        learning_rate=config.rate_at,
        weight_decay=config.weight_decay,
        eval_steps=config.eval_steps,
        eval_batches=eval_batches,
        save_steps=config.save_steps,
        # An object store may be slow. One that does not answer at all is noticed earlier.
        snapshot_patience=3600.0 if is_uri(config.snapshot_dir or "") else 0.0,
        keeps_batches=config.trainable_rule.is_linear_probe,
        metric=config.task.metric,
        compiles=config.compiled,
        check_share=config.checked_share,
        tolerance=tolerance(config, header),
    )


def tolerance(config: RunConfig, header: Mapping[str, Any]) -> Tolerance:
    """How far two honest results of one of the run's passes may differ."""
    bits = 32 if config.dtype == "float32" and config.quantization is None else 16
    return Tolerance(bits, config.epsilon, tuple(left * right for left, right, _ in header.get("sketches", ())))


def run_here(
    config: RunConfig,
    folder: RunFolder,
    pool: ReplicaPool,
    show: Callable[[Progress], None] = lambda progress: None,
    resume: bool = False,
) -> RunStatus:
    """Run a coordinator in this process to the end of the run; see `ReplicaPool` for many short runs.

    Args:
        show: is called four times a second.
        resume: go on with the ledger in the folder.

    Raises:
        ZorayError: the run cannot start. How it ended otherwise is in the status: `state` and `text`.
    """

    async def follow() -> RunStatus:
        coordinator = Coordinator(config, str(folder.path), pool=pool)

        async def train() -> None:
            await coordinator.prepare(resume)
            await coordinator.run()

        training = asyncio.create_task(train())
        while not (await asyncio.wait([training], timeout=0.25))[0]:
            show(coordinator.progress())
        training.result()
        return coordinator.status()

    return asyncio.run(follow())
