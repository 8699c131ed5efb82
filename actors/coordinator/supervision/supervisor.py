"""Keeps a coordinator at work: when one dies, hangs or has to leave its machine, another takes over.

The supervisor is the process of `zoray train`. It has the run's lock, and gives each coordinator a term with a higher
epoch, which fences the one before. Its own end is the end of the job: Ray then ends coordinators and replicas.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Literal

import ray
from ray.exceptions import ActorUnavailableError, OutOfMemoryError, RayError, RayTaskError
from ray.experimental import internal_kv

from actors.cluster.autoscaler import request_machines
from actors.cluster.failures import as_zoray_error
from actors.cluster.own_ray import OwnRay
from actors.cluster.pool import ReplicaPool
from actors.cluster.processes import ReplicaProcesses
from actors.cluster.ray_transport import prepare_first_machines
from actors.coordinator.supervision.candidates import Candidate, Candidates, is_ready
from actors.coordinator.supervision.kubernetes_job import how_it_goes_on, how_to_continue
from actors.coordinator.supervision.scrape_target import ScrapeTarget
from actors.guests.reception import write_last_orders
from actors.metrics.status import Progress, RunStatus
from actors.protocol.messages import Finish
from actors.storage.handover import read_handover, remove_handover
from actors.storage.run_log import file_logger
from zoray.errors import LedgerError, ResourceError, StoppedAtStart, ZorayError
from zoray.ledger.store.lock import JobNotes, Lock
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

REPLY_TIMEOUT = 10.0
"""Seconds without a reply after which a coordinator counts as frozen. It doubles with each takeover without a step."""

MAX_TAKEOVERS = 5
"""Takeovers in a row without a step in between. The next failure ends the run."""

_STANDBY_AFTER = 3.0
"""Seconds of a term after which a standby is started."""

_STATUS_INTERVAL = 0.25
"""Seconds between two requests for the coordinator's status."""

_POLL_SECONDS = 0.05
_NOTE_TIMEOUT = 5.0


class _TermEnded(Exception):
    """The coordinator has to be replaced. The text says why."""


class Supervisor:
    """The coordinators of one job, one after the other. As a context manager, it leaves no process behind.

    Args:
        lock: The run's lock, already acquired.
        embedded: Whether Ray runs on this machine for this run alone.
        show: Function that gets the run's status a few times a second.

    Attributes:
        progress: The latest that a coordinator has reported.
        interrupted: Whether the run was stopped by a signal, or because Ray's head is about to be taken away.
        without_coordinator: Whether the run has ended while it had none.
    """

    def __init__(
        self, folder: RunFolder, config: RunConfig, lock: Lock, embedded: bool, show: Callable[[RunStatus], None]
    ) -> None:
        self.progress = Progress(0, config.max_steps)
        self.interrupted = False
        self.without_coordinator = False
        self._folder = folder
        self._config = config
        self._lock = lock
        self._embedded = embedded
        self._show = show
        self._own_ray = OwnRay()
        self._term = lock.supervise(_HeadNotes(self._own_ray))
        self._log = file_logger(folder, "supervisor", private=config.privacy is not None)
        self._candidates = Candidates(folder, config, embedded, self._log)
        self._target = ScrapeTarget(folder.address, self._log)
        self._active: Candidate | None = None
        self._stops = 0
        self._stops_sent = 0
        self._failures = 0  # coordinators in a row that have failed at the step `_failed_at`
        self._failed_at = -1

    def __enter__(self) -> Supervisor:
        return self

    def __exit__(self, *raised: object) -> None:
        if self._own_ray.has_ended or self._has_lost_raylet:  # and with it all processes
            if self._term.holds():
                self._target.remove()
            return
        if self._active is not None:
            ray.kill(self._active.actor)
        self._candidates.close()
        if not self._term.holds():
            return
        self._target.remove()
        with suppress(OSError, LedgerError):
            self._term = self._lock.next_term()
        stored = read_handover(self._term)
        if stored is not None:  # its coordinator has not ended the replicas
            pool = ReplicaPool(keep=False, embedded=self._embedded, run=self._folder.name)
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
            ZorayError: The run cannot start.
        """
        prepare_first_machines(self._config, ReplicaPool(keep=False, embedded=self._embedded))
        try:
            return self._begin_term()
        except _TermEnded as ended:
            return self._take_over(str(ended))

    def run(self) -> Finish:
        """Wait for the end of the run. `prepare` comes first.

        Raises:
            ZorayError: No coordinator can go on with it.
        """
        while True:
            assert self._active is not None
            try:
                finish: Finish = self._follow(self._active.actor.run.remote(), standby=True)
                with suppress(RayError, _TermEnded):
                    self.progress = ray.get(self._active.actor.progress.remote(), timeout=REPLY_TIMEOUT)
                    self._poll(self._active.actor, REPLY_TIMEOUT)
                return finish
            except _TermEnded as ended:
                try:
                    self._take_over(str(ended))
                except StoppedAtStart:
                    return self._record_end("stopped", "stopped, without a final check of the weights")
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
            self._require_raylet()
            step = self._committed_steps()
            self._failures = self._failures + 1 if step == self._failed_at else 1
            self._failed_at = step
            if self._failures > MAX_TAKEOVERS:
                what = f"{self._failures} coordinators in a row have failed at step {step}; the last one {why}."
                advice = f"its machine may be short of memory. Nothing is lost: {how_to_continue(self._folder)}"
                raise ResourceError(what, where=self._folder.store.log_place, advice=advice)
            self._log.warning(f"the coordinator {why}; a new coordinator takes over at step {step}")
            if self._active is not None:
                ray.kill(self._active.actor)
            try:
                return self._begin_term()
            except _TermEnded as ended:
                why = str(ended)

    def _begin_term(self) -> Progress:
        self._require_raylet()
        self._active = self._candidates.take(self._term)
        if self._active is None:
            raise _TermEnded(f"cannot start on Ray's head, or {self._folder.store.out_of_reach} there")
        resume = self._folder.store.has_ledger()
        progress: Progress = self._follow(self._active.actor.prepare.remote(resume, term=self._term))
        self.progress = progress
        return progress

    def _follow(self, call: Any, standby: bool = False) -> Any:
        """Wait for the result of a call to the coordinator, and poll it meanwhile, which shows that it lives.

        Raises:
            _TermEnded: It has died, does not reply, or has to leave its machine.
            ZorayError: The call has raised it.
        """
        assert self._active is not None
        actor = self._active.actor
        began = time.monotonic()
        timeout = REPLY_TIMEOUT * 2 ** max(0, self._failures - 1)
        try:
            while not is_ready(call, _STATUS_INTERVAL):
                for _ in range(self._stops - self._stops_sent):
                    actor.stop.remote()
                    self._stops_sent += 1
                self._note(self._poll(actor, timeout))
                self._handle_drains()
                if standby and time.monotonic() - began > _STANDBY_AFTER:
                    self._candidates.keep_standby(self._term, self._active)
            return ray.get(call)
        except RayTaskError as error:
            cause = as_zoray_error(error, "the coordinator")
            if isinstance(error.cause, ZorayError):
                raise cause from None
            raise _TermEnded(f"has failed: {error.cause!r}") from None
        except ActorUnavailableError:
            self._candidates.unusable.add(self._active.node)  # Ray may list a dead machine for half a minute
            raise _TermEnded("cannot be reached") from None
        except OutOfMemoryError:
            raise _TermEnded("was killed by Ray, because its machine is short of memory") from None
        except RayError:
            raise _TermEnded("has died") from None

    def _poll(self, actor: Any, timeout: float) -> RunStatus:
        """Return the coordinator's status. Take in what it has written: the log to show, and the lock's renewal."""
        call = actor.poll.remote(self._folder.store.version())
        # Time without a reply is counted in polls, because this process may have been suspended too.
        if not any(self._has_replied(call) for _ in range(int(timeout / _POLL_SECONDS))):
            if self._active is not None:
                self._candidates.unusable.add(self._active.node)  # Ray lists a silent machine for another minute
            raise _TermEnded(f"has not replied for {timeout:g} s")
        reply: tuple[RunStatus, Any] = ray.get(call)
        status, changes = reply
        self._folder.store.adopt(changes)
        return status

    def _has_replied(self, call: Any) -> bool:
        if self._stops and self._own_ray.has_ended:
            raise _TermEnded("has ended with its Ray")
        if self._has_lost_raylet:
            raise _TermEnded("has ended with its raylet")
        return is_ready(call, _POLL_SECONDS)

    @property
    def _has_lost_raylet(self) -> bool:
        return self._embedded and self._own_ray.has_lost_raylet

    def _require_raylet(self) -> None:
        if self._has_lost_raylet:
            raise self._own_ray.raylet_error(how_to_continue(self._folder))

    def _note(self, status: RunStatus) -> None:
        self.progress = status.progress
        self._target.follow(status.progress.metrics_url)
        if status.progress.step > self._failed_at:
            self._failures = 0
        self._show(status)

    def _handle_drains(self) -> None:
        """Stop the run if this process or Ray's head are about to be taken away, and move a coordinator that is."""
        assert self._active is not None
        draining = self._candidates.draining()
        if self._candidates.head in draining or ray.get_runtime_context().get_node_id() in draining:
            if not self._stops:
                resume = how_it_goes_on(self._folder)
                self._log.warning(
                    f"the job's machine is about to be taken away: the run ends at its last commit; {resume}"
                )
                self.stop()
                self.stop()  # comparing digests may take longer than the machine has
        elif self._active.node in draining:
            raise _TermEnded("has to leave its machine, which is about to be taken away")

    def _committed_steps(self) -> int:
        if not self._folder.store.has_ledger():
            return 0
        with self._folder.store.open_ledger(quick=True) as ledger:
            return ledger.next_step

    def _record_end(self, how: Literal["stopped", "failed"], text: str) -> Finish:
        """Write down how the run ended, in place of a coordinator."""
        self.without_coordinator = True
        step = self._committed_steps()
        if self._term.holds():
            at = datetime.now(UTC).isoformat(timespec="seconds")
            known = {"trainable": self.progress.trainable}
            self._folder.write_state({"state": how, "at": at, **known, "step": step, "text": text})
            self._log.info(f"{how}: {text}")
            if self.progress.has_had_guests:
                write_last_orders(self._folder.store)
        return Finish(how, step, text)


class _HeadNotes(JobNotes):
    """The notes of a job in Ray's head, for processes that share no folder.

    It drops notes and finds none while the head does not reply. A job does not outlive its head anyway.
    """

    def __init__(self, own_ray: OwnRay) -> None:
        self._own_ray = own_ray

    def get(self, key: str) -> bytes | None:
        note: bytes | None = self._ask("internal_kv_get", key)
        return note

    def put(self, key: str, note: bytes) -> None:
        self._ask("internal_kv_put", key, note, True)

    def delete(self, key: str) -> None:
        self._ask("internal_kv_del", key, False)

    def _ask(self, method: str, key: str, *arguments: object) -> Any:
        head = internal_kv.internal_kv_get_gcs_client()  # type: ignore[no-untyped-call]
        with suppress(RayError):
            if head is not None and not self._own_ray.has_ended:
                return getattr(head, method)(f"zoray/{key}".encode(), *arguments, namespace=None, timeout=_NOTE_TIMEOUT)
        return None
