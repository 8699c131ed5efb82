"""A guest's life: works for one lead after the other, and leads it when nobody else does.

Its replicas answer through the store, also while it leads. So nothing about them changes in a takeover.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Protocol

from actors.cluster.own_ray import OwnRay
from actors.guests.host import GuestHost
from actors.metrics.status import Log, RunStatus
from actors.storage.scaling import scaled
from actors.transport.mail import SILENCE
from launch.joining.succession import hand_on, has_ended
from launch.joining.terms import Accepted, Offer, on_machines
from zoray.errors import RunError, StoppedAtStart, ZorayError
from zoray.ledger.store.base import CONFIG, StorageError
from zoray.ledger.store.lock import Lock
from zoray.plurals import in_steps
from zoray.run.folder import RunFolder
from zoray.run.own_files import RUN, Listing
from zoray.schema import RunConfig
from zoray.system.deleting import Proof
from zoray.upload_names import with_submitted_names

if TYPE_CHECKING:
    from actors.coordinator.supervision.supervisor import Supervisor

_SHOW_INTERVAL = 0.25
_LOOK_INTERVAL = 1.0

_DELETION_INTERVAL = 10.0
"""Seconds between two looks of a guest that leads, at whether its run is still there."""

_LEAD_SILENCE = 20.0
"""Seconds without orders and without a renewal of the lock after which a guest takes over. Both are due sooner.

Others wait longer for the lock, since they have only the two machines' clocks to go by.
"""

_RETRY_INTERVAL = 60.0
"""Seconds before a guest that has failed to lead tries again. Another guest may do better meanwhile."""

_FAREWELL_SECONDS = 3.0
"""Seconds in which a guest whose Ray has ended tells the lead that it leaves."""

_RUN_ENDED = "the run has ended"
_RUN_DELETED = "the run is deleted"


class _PinnedFolder(RunFolder):
    """A run whose config.yaml is not read again. It may have been changed to name other code."""

    def __init__(self, address: str, config: RunConfig) -> None:
        super().__init__(address)
        self.pinned = config

    def config(self, overrides: list[str] | None = None) -> RunConfig:
        return self.pinned


class Screen(Log, Protocol):
    """Where a guest tells its user what happens."""

    def show(self, status: RunStatus) -> None:
        """Show where the run is."""


def _remove_leftovers(address: str) -> None:
    """Delete what a lead has written to a bucket after its run was deleted. It would keep the name taken."""
    store = RunFolder(address).store
    with suppress(OSError, StorageError):
        if store.is_remote and not store.has_ledger() and not store.has(CONFIG):
            listing = Listing(address, RUN)
            listing.remove(list(listing.own), Proof.of_job(address))


class Guest:
    """One stay at a run.

    Args:
        lead_config: Function that returns the configuration for a takeover. A resumed run may have become longer.

    Attributes:
        folder: The run, with the configuration that this guest has accepted.

    Raises:
        StorageError: The guest may lead, and lacks the rights for it.
    """

    def __init__(
        self, folder: RunFolder, accepted: Accepted, offer: Offer, lead_config: Callable[[], RunConfig], screen: Screen
    ) -> None:
        self.folder = _PinnedFolder(folder.address, accepted.for_lead)
        self.folder.store.shorten_lapse(_LEAD_SILENCE)
        self.is_interrupted = False
        self._accepted = accepted
        self._offer = offer
        self._lead_config = lead_config
        self._screen = screen
        self._supervisor: Supervisor | None = None
        self._error: BaseException | None = None
        self._farewell = ""
        self._next_look = 0.0
        self._next_attempt = 0.0
        if accepted.fits_machines and offer.may_lead:
            self._check_rights()

    @property
    def is_leading(self) -> bool:
        """Return whether the run's coordinator is this guest's."""
        return self._supervisor is not None

    def start(self, embedded: bool) -> None:
        """Start the replicas on the Ray that this process has joined, and offer them to the lead.

        Args:
            embedded: Whether that Ray was started for this guest alone.
        """
        import ray

        from actors.cluster.pool import ReplicaPool
        from actors.cluster.ray_transport import RayTransport

        self._embedded = embedded
        self._own_ray = OwnRay()
        gpus = int(ray.cluster_resources().get("GPU", 0))
        terms = on_machines(self._accepted, self._offer, gpus)
        config = terms.config
        count = config.replicas * len(terms.owners)
        where = "GPUs" if config.gpus_per_replica else "CPUs"
        self._screen.say(
            f"guest {self._offer.name} of {self.folder.reference}: {with_submitted_names(config.model)}, "
            f"{in_steps(config.max_steps)}; "
            f"{count} {'replica' if count == 1 else 'replicas'} on {where}"
        )
        transport = RayTransport(ReplicaPool(keep=False, embedded=embedded, run=self.folder.name), self._screen)
        self._host = GuestHost(self.folder.store, terms, self._offer.name, transport, self._screen.say)
        self._thread = threading.Thread(target=self._run_host, daemon=True, name="guest")
        self._thread.start()

    def work(self) -> bool:
        """Work until the run ends or this guest leaves. Return False if the run is deleted instead."""
        while self._thread.is_alive():
            self._show(self._host.status)
            self._watch_lead()
            self._thread.join(_SHOW_INTERVAL)
            if self.is_interrupted and self._own_ray.has_ended:  # the pass will not end
                self._host.abandon()
                self._thread.join(_FAREWELL_SECONDS)
                return True
        if self._farewell in (_RUN_ENDED, _RUN_DELETED):
            self._host.remove_outbox()
        if self._error is not None:
            raise self._error
        return self._farewell != _RUN_DELETED

    def interrupt(self) -> None:
        """Leave after the pass in progress. A guest that leads hands the run on; called again, it does so at once."""
        self.is_interrupted = True
        self._leave("it was asked to")
        if self._supervisor is not None:
            self._supervisor.stop()

    def _check_rights(self) -> None:
        """Find out now whether this guest could take over."""
        try:
            self.folder.store.check_access()
            self.folder.store.check_conditions()
        except StorageError as error:
            error.advice = f"Add --no-lead, if this guest may write only below its own prefix. {error.advice}"
            raise

    def _run_host(self) -> None:
        try:
            asyncio.run(self._host.run())
        except BaseException as error:
            self._error = error

    def _leave(self, farewell: str) -> None:
        self._farewell = self._farewell or farewell
        self._host.leave(farewell)

    def _show(self, status: RunStatus | None) -> None:
        if status is not None and (self._supervisor is not None or self._host.silence < SILENCE):
            self._screen.warn(*status.progress.warnings)
            self._screen.show(status)

    def _watch_lead(self) -> None:
        """Ask the store what has become of a lead that writes nothing. Leave if the run has ended, or take over."""
        host = self._host
        is_silent = host.silence >= _LEAD_SILENCE
        if self._farewell or time.monotonic() < self._next_look or (host.has_lead and not is_silent):
            return
        self._next_look = time.monotonic() + _LOOK_INTERVAL
        store = self.folder.store
        with suppress(StorageError):  # the host says that the store is out of reach
            if (owner := store.owner()) is not None:
                if is_silent:
                    lead = f"the job on {owner.get('host')} that leads the run does not respond, but still has its lock"
                    self._screen.warn(f"{lead}: waiting until it is back, or the lock expires")
                return
            state = store.read_state()
            if not store.has(CONFIG):
                self._leave(_RUN_DELETED)
            elif has_ended(state):
                self._leave(_RUN_ENDED)
            elif not (self._offer.may_lead and store.has_ledger()):
                self._screen.warn("the run has no lead: waiting for one")
            elif (is_silent or state.get("goes_on")) and time.monotonic() >= self._next_attempt:
                self._take_over()

    def _take_over(self) -> None:
        lock = self.folder.store.lock()
        lock.guest = self._offer.name
        try:
            lock.acquire()
        except RunError:
            return  # another guest was faster
        try:
            with lock:
                if not has_ended(self.folder.read_state()):
                    self._screen.say("the run has no lead, and this guest takes over")
                    self._lead(lock)
        except (ZorayError, OSError) as error:
            self._screen.say(f"warning: this guest no longer leads: {getattr(error, 'what', error)}")
            self._next_attempt = time.monotonic() + _RETRY_INTERVAL
        finally:
            self._supervisor = None
            self._next_look = 0.0
            _remove_leftovers(self.folder.address)

    def _lead(self, lock: Lock) -> None:
        """Keep a coordinator at work until the run ends, this guest leaves, or another lead has the run."""
        from actors.coordinator.supervision.supervisor import Supervisor

        def show(status: RunStatus) -> None:
            self._show(status)
            if not self._thread.is_alive() and not supervisor.interrupted:
                supervisor.stop()

        folder = self.folder
        folder.pinned = self._lead_config()
        with (
            Supervisor(folder, scaled(folder, folder.pinned), lock, self._embedded, show) as supervisor,
            self._stopping_if_deleted(supervisor),
        ):
            self._supervisor = supervisor
            try:
                supervisor.prepare()
                finish = supervisor.run()
            except StoppedAtStart as stopped:
                if not supervisor.interrupted:
                    folder.write_state(
                        {**folder.read_state(), "state": "stopped", "text": stopped.what, "goes_on": False}
                    )
                return
            if self._farewell == _RUN_DELETED:
                return
            if finish.reason == "stopped" and supervisor.interrupted:
                hand_on(folder)
            elif finish.reason == "storage":
                self._screen.say(f"warning: this guest no longer leads: {finish.text}")

    @contextmanager
    def _stopping_if_deleted(self, supervisor: Supervisor) -> Iterator[None]:
        """Look for the run's config.yaml during the block. Without that file, no command could stop this lead."""
        ended = threading.Event()
        store = RunFolder(self.folder.address).store  # the lead's own waits for minutes in an outage

        def watch() -> None:
            while not ended.wait(_DELETION_INTERVAL):
                with suppress(StorageError, OSError):
                    if not store.has(CONFIG) and not ended.is_set():
                        self._leave(_RUN_DELETED)
                        supervisor.stop()
                        supervisor.stop()  # at once: this guest's replicas compare no more digests
                        return

        threading.Thread(target=watch, daemon=True, name="deletion").start()
        try:
            yield
        finally:
            ended.set()
