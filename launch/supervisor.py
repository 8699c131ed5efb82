"""Keeps a coordinator at work: when one dies, hangs or has to leave its machine, another takes over.

The supervisor is the process of `zoray train`. It has the run's lock, and gives each coordinator a term with a higher
epoch, which fences the one before. Its own end is the end of the job: Ray then ends coordinators and replicas.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

import ray
from ray.exceptions import ActorUnavailableError, OutOfMemoryError, RayError, RayTaskError

from actors.failures import as_zoray_error
from actors.handover import read_handover, remove_handover
from actors.journal import file_logger
from actors.lock import RunLock
from actors.machines import draining_nodes, head_node, host_name, request_machines, worker_nodes
from actors.pool import ReplicaPool
from actors.processes import ReplicaProcesses
from actors.status import Progress, RunStatus
from launch.cluster import start_coordinator
from zoray.config import RunConfig
from zoray.errors import ResourceError, StoppedAtStart, ZorayError
from zoray.ledger.log import Ledger
from zoray.protocol.messages import Finish
from zoray.runs import RunFolder

REPLY_TIMEOUT = 10.0
"""Seconds without a reply after which a coordinator counts as frozen. It doubles with each takeover without a step."""

MAX_TAKEOVERS = 5
"""Takeovers in a row without a step in between. The next failure ends the run."""

_START_TIMEOUT = 360.0
"""Seconds for a coordinator's process to start."""

_STANDBY_AFTER = 3.0
"""Seconds of a term after which the next coordinator's process is started, so that a takeover need not wait for it."""

_STANDBY_TIMEOUT = 3.0
"""Seconds for a reply of a standby that has replied before."""

_WORKERS_TRIED = 3
"""Machines on which a coordinator is tried before the head. They may not see the run's folder."""

_POLL_SECONDS, _STATUS_SECONDS = 0.05, 0.25


@dataclass(frozen=True, slots=True)
class _Process:
    """A coordinator's actor and its machine.

    Attributes:
        usable: Ray's reference to whether it sees the run's folder.
        started: it has replied before.
        asked: when `usable` was asked for.
    """

    actor: Any
    node: str
    usable: Any
    started: bool = False
    asked: float = field(default_factory=time.monotonic)


class _TermEnded(Exception):
    """The coordinator has to be replaced. The text says why."""


class Supervisor:
    """The coordinators of one job, one after the other. As a context manager, it leaves no process behind.

    Args:
        lock: of the run, acquired.
        embedded: Ray runs on this machine for this run alone.
        show: is given the run's status a few times a second.

    Attributes:
        progress: the latest that a coordinator has told.
        interrupted: the run was stopped by a signal, or because Ray's head is about to be taken away.
        without_coordinator: the run has ended while it had none.
    """

    def __init__(
        self, folder: RunFolder, config: RunConfig, lock: RunLock, embedded: bool, show: Callable[[RunStatus], None]
    ) -> None:
        self.progress = Progress(0, config.max_steps)
        self.interrupted = self.without_coordinator = False
        self._folder, self._config, self._lock = folder, config, lock
        self._embedded, self._show = embedded, show
        self._term = replace(lock.term, supervised=True)
        self._head = head_node()
        self._active: _Process | None = None
        self._standby: _Process | None = None
        self._unusable: set[str] = set()
        self._stops = self._stops_sent = 0
        self._failures, self._failed_at = 0, -1
        self._log = file_logger(folder, "supervisor")

    def __enter__(self) -> Supervisor:
        return self

    def __exit__(self, *raised: object) -> None:
        for process in (self._active, self._standby):
            if process is not None:
                ray.kill(process.actor)
        if not self._term.holds():
            return
        with suppress(OSError):
            self._term = self._lock.next_term()
        if (stored := read_handover(self._term)) is not None:  # its coordinator has not ended the replicas
            pool = ReplicaPool(keep=False, embedded=self._embedded)
            for name, nodes in stored.handover.replicas.items():
                replica = ReplicaProcesses(name, nodes, self._config, pool, self._term)
                replica.find()
                replica.end(healthy=False)
            if not self._embedded:
                request_machines({}, 0)  # the autoscaler would go on starting what the coordinator has asked for
        remove_handover(self._term)

    def prepare(self) -> Progress:
        """Start a coordinator, and wait until the run has a ledger and a replica has the model.

        Raises:
            ZorayError: the run cannot start.
        """
        try:
            return self._begin_term()
        except _TermEnded as ended:
            return self._take_over(str(ended))

    def run(self) -> Finish:
        """Wait for the end of the run. `prepare` comes first.

        Raises:
            ZorayError: no coordinator can go on with it.
        """
        while True:
            assert self._active is not None
            try:
                finish: Finish = self._follow(self._active.actor.run.remote(), standby=True)
                with suppress(RayError):
                    self.progress = ray.get(self._active.actor.progress.remote(), timeout=REPLY_TIMEOUT)
                return finish
            except _TermEnded as ended:
                try:
                    self._take_over(str(ended))
                except StoppedAtStart:
                    return self._record_end("stopped", "stopped, without comparing digests")
                except ZorayError as error:
                    self._record_end("failed", error.what)
                    raise

    def stop(self) -> None:
        """End the run at the next step boundary; asked twice, at once. A signal handler may call this."""
        self._stops += 1
        self.interrupted = True

    def _take_over(self, why: str) -> Progress:
        """Begin terms until a coordinator is prepared."""
        while True:
            self._term.check()
            self._term = self._lock.next_term()
            stored = read_handover(self._term)
            if self._stops or (stored is not None and stored.handover.stopping):
                raise StoppedAtStart(f"stopped: its coordinator {why}")
            step = self._committed()
            self._failures = self._failures + 1 if step == self._failed_at else 1
            self._failed_at = step
            if self._failures > MAX_TAKEOVERS:
                what = f"{self._failures} coordinators in a row have failed at step {step}; the last one {why}."
                advice = f"its machine may be short of memory. Nothing is lost: `zoray resume {self._folder.reference}`"
                raise ResourceError(what, where=str(self._folder.log), advice=advice)
            self._log.warning(f"the coordinator {why}; that of epoch {self._term.epoch} takes over at step {step}")
            if self._active is not None:
                ray.kill(self._active.actor)
            try:
                return self._begin_term()
            except _TermEnded as ended:
                why = str(ended)

    def _begin_term(self) -> Progress:
        self._active = None
        for process, timeout in self._candidates():
            if self._is_usable(process, process.actor.sees.remote(self._term), timeout):
                break
        self._active = process
        resume = (self._folder.ledger / "commits.bin").exists()
        self.progress = self._follow(process.actor.prepare.remote(resume, term=self._term))
        return self.progress

    def _candidates(self) -> Iterator[tuple[_Process, float]]:
        """Processes for the next term, the best first, each with the seconds that it has to reply."""
        standby, self._standby = self._standby, None
        if standby is not None:
            yield standby, _STANDBY_TIMEOUT if standby.started else REPLY_TIMEOUT * 3
        self._head = head_node()  # with Ray's fault tolerance it may be a new one
        for _ in range(_WORKERS_TRIED):
            if (node := self._best_node()) != self._head:
                yield self._start(node), REPLY_TIMEOUT * 3
        yield self._start(self._head), _START_TIMEOUT
        raise _TermEnded("cannot start on Ray's head, or does not see the run's folder there")

    def _is_usable(self, process: _Process, sees: Any, timeout: float) -> bool:
        with suppress(RayError):
            if process.node not in self._draining() and ray.get(sees, timeout=timeout):
                return True
        ray.kill(process.actor)
        if process.node != self._head:
            self._unusable.add(process.node)
            why = "it is gone, is about to be taken away, or lacks the run's folder"
            self._log.info(f"machine {host_name(process.node)} cannot take the coordinator: {why}")
        return False

    def _best_node(self) -> str:
        """With `coordinator_node: worker`, another worker than the one that has the coordinator. Else the head."""
        if self._embedded or self._config.coordinator_node == "head":
            return self._head
        taken = self._unusable | ({self._active.node} if self._active else set())
        return next((node for node in worker_nodes() if node not in taken), self._head)

    def _start(self, node: str) -> _Process:
        actor = start_coordinator(self._folder, self._config, self._embedded, node)
        return _Process(actor, node, actor.sees.remote(self._term))

    def _follow(self, call: Any, standby: bool = False) -> Any:
        """The result of a call to the coordinator. Meanwhile it is asked for its status, which shows that it lives.

        Time without a reply is counted in polls, and not read from a clock: this process may have been suspended too.

        Raises:
            _TermEnded: it has died, does not reply, or has to leave its machine.
            ZorayError: the call has raised it.
        """
        assert self._active is not None
        actor, began = self._active.actor, time.monotonic()
        timeout = REPLY_TIMEOUT * 2 ** max(0, self._failures - 1)
        try:
            while not ray.wait([call], timeout=_STATUS_SECONDS)[0]:
                for _ in range(self._stops - self._stops_sent):
                    actor.stop.remote()
                    self._stops_sent += 1
                status = actor.status.remote()
                if not any(ray.wait([status], timeout=_POLL_SECONDS)[0] for _ in range(int(timeout / _POLL_SECONDS))):
                    raise _TermEnded(f"has not replied for {timeout:g} s")
                self._note(ray.get(status))
                self._heed_drains()
                if standby and time.monotonic() - began > _STANDBY_AFTER:
                    self._keep_standby()
            return ray.get(call)
        except RayTaskError as error:
            cause = as_zoray_error(error, "the coordinator")
            if isinstance(error.cause, ZorayError):
                raise cause from None
            raise _TermEnded(f"has failed: {error.cause!r}") from None
        except ActorUnavailableError:
            self._unusable.add(self._active.node)  # Ray may list a dead machine for half a minute
            raise _TermEnded("cannot be reached") from None
        except OutOfMemoryError:
            raise _TermEnded("was killed by Ray, because its machine is short of memory") from None
        except RayError:
            raise _TermEnded("has died") from None

    def _note(self, status: RunStatus) -> None:
        self.progress = status.progress
        if status.progress.step > self._failed_at:
            self._failures = 0
        self._show(status)

    def _keep_standby(self) -> None:
        """Start a standby, or ask it again whether it is usable, and replace it if it is not."""
        standby = self._standby
        if standby is not None and time.monotonic() - standby.asked > _STANDBY_AFTER:
            if not ray.wait([standby.usable], timeout=0)[0]:
                return
            if self._is_usable(standby, standby.usable, _STANDBY_TIMEOUT):
                self._standby = _Process(standby.actor, standby.node, standby.actor.sees.remote(self._term), True)
                return
            standby = None
        if standby is None:
            self._standby = self._start(self._best_node())

    def _heed_drains(self) -> None:
        """Stop the run if this process or Ray's head are about to be taken away, and move a coordinator that is."""
        assert self._active is not None
        draining = self._draining()
        if self._head in draining or ray.get_runtime_context().get_node_id() in draining:
            if not self._stops:
                resume = f"`zoray resume {self._folder.reference}` continues it"
                self._log.warning(
                    f"the job's machine is about to be taken away: the run ends at its last commit; {resume}"
                )
                self.stop()
                self.stop()  # comparing digests may take longer than the machine has
        elif self._active.node in draining:
            raise _TermEnded("has to leave its machine, which is about to be taken away")

    def _draining(self) -> set[str]:
        try:
            return set() if self._embedded else set(draining_nodes())
        except RayError:  # the head may be restarting
            return set()

    def _committed(self) -> int:
        if not (self._folder.ledger / "commits.bin").exists():
            return 0
        with Ledger.open(self._folder.ledger, quick=True) as ledger:
            return ledger.next_step

    def _record_end(self, how: Any, text: str) -> Finish:
        """Write down how the run ended, in place of a coordinator."""
        self.without_coordinator = True
        step = self._committed()
        if self._term.holds():
            at = datetime.now(UTC).isoformat(timespec="seconds")
            known = {"trainable": self.progress.trainable}
            self._folder.write_state({"state": how, "at": at, **known, "step": step, "text": text})
            self._log.info(f"{how}: {text}")
        return Finish(how, step, text)
