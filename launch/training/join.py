"""`zoray join`: waits for a run, works for it as a guest, and shows how it ends."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from actors.guests.host import TurnedAway
from actors.metrics.status import Progress
from actors.transport.records import printable
from launch.joining.life import Guest
from launch.joining.succession import has_ended
from launch.joining.terms import Accepted, Offer, accept, for_takeover, guest_name, of_own_run
from launch.runtime.cluster import connect, describe_connect, importing_ahead
from launch.runtime.signals import STOPPED, leaving_with_own_ray, on_signal
from launch.stored.code import Outline
from launch.stored.summary import stored_status
from launch.terminal.console import plain_console
from launch.terminal.display import Display
from launch.watching.status import show_end
from zoray.errors import RunError
from zoray.ledger.store.base import CONFIG, StorageError
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.system.files import StoreError, list_files


class _Screen:
    """Shows the run, the guest's own lines, and each warning once."""

    progress = Progress(0, 0)

    def __init__(self, display: Display) -> None:
        self.show = display.show
        self._console = display.console
        self._warned: dict[str, None] = {}

    def say(self, text: str) -> None:
        self._console.print(printable(text))

    def warn(self, *texts: str) -> None:
        for text in texts:
            if text not in self._warned:
                self._warned = dict.fromkeys([*self._warned, text][-200:])
                self.say(f"warning: {text}")


@importing_ahead()
def join(run: str, output_dir: str, offer: Offer) -> None:
    """Work for a run until it ends.

    Raises:
        ZorayError: This machine cannot or may not work for the run, or the run has failed.
        SystemExit: The guest has left on a signal.
    """
    address = RunFolder.meant_by(run, output_dir).address
    console = plain_console()
    while True:
        folder, is_finished = _wait_for_run(address)
        if is_finished:
            console.print(f"{folder.name} is finished: `zoray status {folder.reference}` has its result")
            return
        accepted = accept(folder, offer)
        code = accepted.code
        if code.names:
            console.print(f"this code is trusted, with the pin {code.digest}:\n{code.describe()}")
        offer = replace(offer, pin=code.digest)  # for a run that is deleted and begun anew
        try:
            if _stay(folder, accepted, offer, partial(for_takeover, folder, accepted, offer)):
                return
        except TurnedAway:
            # The run may have been begun anew with other keys, before this guest has noticed.
            if folder.store.read(CONFIG) == accepted.stored:
                raise


def join_own_run(folder: RunFolder, config: RunConfig, job: str = "") -> None:
    """Work for a run that another job leads, with its own configuration. Raise as `join` does.

    Args:
        job: Id of this process's job, if it has led the run. The replicas of that job make room.
    """
    plain_console().print(f"{folder.name} is led by another job, and this machine becomes a guest")
    if job:
        from actors.cluster.processes import end_replicas_of

        end_replicas_of(job)
    if not _stay(folder, of_own_run(folder, config), Offer(name=guest_name(None)), lambda: config):
        raise RunError(f"The run {folder.name} is deleted.", where=folder.address)


def _wait_for_run(address: str) -> tuple[RunFolder, bool]:
    """Return the run once its config.yaml is final and it goes on or is finished, and whether it is finished.

    Raises:
        StorageError: The store fails at the first look, as with wrong credentials. Later outages are waited out.
    """
    said = ""
    while True:
        folder = RunFolder(address)
        text = f"waiting for {folder.address} to begin"
        try:
            if folder.store.has(CONFIG):
                folder.require_current()
                state = folder.read_state()
                if state.get("state") == "done" or (state and not has_ended(state)):
                    return folder, state.get("state") == "done" and folder.store.owner() is None
                if state:
                    text = f"{folder.name} has ended as {printable(str(state['state']))}: waiting for `zoray resume`"
            elif not said and _lacks_bucket(folder):
                plain_console().print(f"warning: there is no bucket for {address}: create it, or correct its name")
        except StorageError as error:
            if not said:
                raise
            text = said if said.startswith("warning") else f"warning: waiting for {address}: {printable(error.what)}"
        if text != said:
            plain_console().print(said := text)
        time.sleep(folder.store.mailboxes().listing_interval / 4)


def _lacks_bucket(folder: RunFolder) -> bool:
    """Return whether a run's bucket does not exist. To a read, that looks like a missing file."""
    if not folder.store.is_remote:
        return False
    try:
        list_files("/".join(folder.address.split("/")[:3]))
    except StoreError as error:
        return isinstance(error.__cause__, FileNotFoundError)
    return False


def _stay(folder: RunFolder, accepted: Accepted, offer: Offer, lead_config: Callable[[], RunConfig]) -> bool:
    """Start Ray, work until the run ends, and show how it did. Return False if the run is deleted instead."""
    display = Display(folder, follows_log=False)
    screen = _Screen(display)
    guest = Guest(folder, accepted, offer, lead_config, screen)
    farewell = f"this guest has left; {folder.name} goes on as long as it has other machines"

    def exit_now() -> None:
        display.close()
        os._exit(STOPPED)  # Ray's shutdown takes seconds, and its processes end with this one

    def interrupt() -> None:
        if not guest.is_interrupted:
            screen.say("leaving after the pass; a second signal leaves at once")
        elif not guest.is_leading:
            exit_now()
        guest.interrupt()

    with display:
        with on_signal(exit_now):
            display.say(describe_connect())
            config = accepted.terms.config
            # A site opens another's model only after `with_confined_models`.
            embedded = connect(None if config.sites and not os.path.isdir(config.model) else config)
        guest.start(embedded)
        with on_signal(interrupt), leaving_with_own_ray(farewell):
            exists = guest.work()
    if guest.is_interrupted:
        screen.say(farewell)
        if embedded:
            exit_now()  # Slurm and systemd send the signal to that Ray too, and its shutdown would then hang
        raise SystemExit(STOPPED)
    if exists:
        _show_end(guest.folder)
    else:
        screen.say(f"{folder.name} is deleted")
    return exists


def _show_end(folder: RunFolder) -> None:
    known = Outline.of(folder.config())
    status = stored_status(folder, known)
    if status.state not in ("done", "stopped"):
        advice = f"`zoray status {folder.reference}` says more"
        raise RunError(f"The run has failed: {printable(str(status.text))}", where=folder.address, advice=advice)
    show_end(folder, status, known=known)
