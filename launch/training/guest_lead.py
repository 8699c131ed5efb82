"""How `zoray train` and `zoray resume` hand a run to its guests, and become a guest of the one that leads it."""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from actors.protocol.messages import Finish
from actors.storage.scaling import scaled
from launch.joining.succession import hand_on
from launch.runtime.signals import on_signal
from zoray.errors import LedgerError
from zoray.ledger.store.lock import Owner
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

if TYPE_CHECKING:
    from actors.coordinator.supervision.supervisor import Supervisor


def other_job(folder: RunFolder) -> Owner | None:
    """Return the owner of the run's lock if a new job must wait for its end. A guest that leads is joined instead."""
    owner = folder.store.owner()
    return None if owner is None or "guest" in owner else owner


def join_lead(
    folder: RunFolder, config: RunConfig, given: Collection[str], announce: Callable[[RunFolder], None]
) -> bool:
    """Work for the run until it ends, if a guest leads it. Return whether one does.

    Args:
        config, given: As in `launch.training.train.continue_run`.
        announce: Function that is called before this process begins to work.
    """
    if not _is_led_by_guest(folder):
        return False
    announce(folder)
    _become_guest(folder, scaled(folder, config, given))
    return True


def lead_until_end(supervisor: Supervisor, folder: RunFolder) -> Finish:
    """Lead the run, and return how the job has ended. A signal stops it; any but Ctrl-C leaves the run to its guests.

    Raises:
        LedgerError: The job has lost its lock or its store, and no guest can have gone on.
    """
    with on_signal(supervisor.stop) as signals:
        try:
            finish = supervisor.run()
        except LedgerError as error:
            if not _may_have_successor(supervisor, folder):
                raise
            return Finish("storage", supervisor.progress.step, error.what, error.advice)
    if finish.reason == "stopped" and supervisor.interrupted and signal.SIGINT not in signals:
        hand_on(folder)  # its machine is taken away, and nobody has asked the run to end
    return finish


def join_successor(supervisor: Supervisor, folder: RunFolder, config: RunConfig, finish: Finish, job: str) -> bool:
    """Become a guest if the job has lost its lock or its store, and guests may have gone on. Return whether it did."""
    if finish.reason != "storage" or supervisor.interrupted or not _may_have_successor(supervisor, folder):
        return False
    _become_guest(folder, config, job)
    return True


def _is_led_by_guest(folder: RunFolder) -> bool:
    return "guest" in (folder.store.owner() or ())


def _may_have_successor(supervisor: Supervisor, folder: RunFolder) -> bool:
    with suppress(OSError, LedgerError):
        return supervisor.progress.has_had_guests or _is_led_by_guest(folder)
    return False


def _become_guest(folder: RunFolder, config: RunConfig, job: str = "") -> None:
    from launch.training.join import join_own_run

    join_own_run(folder, config, job)
