"""Brings a run to a coordinator's first step: its ledger, its first replica, and the state machine's first state."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from actors.coordinator.ledger_end import read_end
from actors.coordinator.parts import Parts
from actors.coordinator.settings import protocol_settings
from actors.guests.reception import Reception
from actors.membership.roster import gpu_of
from actors.metrics.frontend import Frontend
from actors.metrics.status import RunStatus
from actors.protocol.decide import MAX_SKIPPED_STEPS
from actors.protocol.handover import Handover
from actors.protocol.opening import initial_state
from actors.protocol.state import State
from actors.storage.scaling import (
    bad_devices,
    excluded_machines,
    record_bad_devices,
    recorded_bad_devices,
    remember,
    was_scaled,
)
from actors.transport.records import HandshakeReply
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.run.identity import check_header
from zoray.run.interim import interim_steps
from zoray.run.skipped_steps import take_back_skipped
from zoray.schema import RunConfig


class Closing(NamedTuple):
    """Where `open_run` leaves what the coordinator must close, before and after the end of its replicas."""

    before_fleet: AsyncExitStack
    after_fleet: AsyncExitStack


async def open_run(
    parts: Parts,
    frontend: Frontend,
    status: Callable[[], RunStatus],
    closing: Closing,
    resume: bool,
    handover: Handover | None,
) -> tuple[Ledger, State]:
    """Start the fleet, and return the run's ledger and the state of its next step once a replica has the model.

    Args:
        status: Function that returns the run's status, for guests.
        resume: Whether to continue the run's existing ledger. Otherwise a new ledger is created.
        handover: What the previous coordinator of this job has left.

    Raises:
        ZorayError: The ledger is damaged, no replica can start, or the first one does not fit the ledger.
    """
    folder = parts.folder
    fleet = parts.fleet
    # Before the model is loaded, so that damaged files are reported at once.
    ledger = await _reopen(parts, closing, is_takeover=handover is not None) if resume else None
    frontend.start_relay()
    reception = Reception(folder.store.mailboxes(), parts.controls.config, parts.term, fleet, parts.journal, status)
    closing.before_fleet.push_async_callback(reception.close)
    first = await fleet.start()
    parts.term.check()
    config = await parts.in_store(_record_dtype, parts)
    if ledger is None:
        ledger = await parts.in_store(_create_ledger, folder, first, fleet.handshake.trainable_file)
        closing.after_fleet.push_async_callback(parts.in_store, ledger.close)
        _keep_recording_devices(parts, ledger, {})
        parts.keeper.claim(0)
    else:
        is_takeover = parts.term.is_takeover or bool(parts.term.guest)
        await parts.in_store(_continue_ledger, ledger, folder, config, first, is_takeover)
    await parts.in_store(frontend.announce, ledger, first, fleet.members.target, resume)
    return ledger, await parts.in_store(_first_state, parts, ledger, first, handover)


async def _reopen(parts: Parts, closing: Closing, is_takeover: bool) -> Ledger:
    """Open the ledger of a run that has begun before, and keep off the devices that earlier jobs have kept off."""
    folder = parts.folder
    fleet = parts.fleet
    ledger = await parts.in_store(partial(folder.open_ledger, writable=True, quick=True))
    closing.after_fleet.push_async_callback(parts.in_store, ledger.close)
    fleet.handshake.expect(ledger.header, await parts.in_store(folder.read_trainable_file, ledger))
    parts.keeper.claim(ledger.next_step)
    parts.controls.was_scaled |= await parts.in_store(was_scaled, folder)
    excluded = await parts.in_store(excluded_machines, folder)
    recorded = await parts.in_store(recorded_bad_devices, folder)
    is_local = fleet.transport.is_local  # a run on the user's own machine keeps off GPUs only
    fleet.members.excluded = frozenset(name for name in excluded if gpu_of(name) or not is_local)
    recorded = {name: faults for name, faults in recorded.items() if gpu_of(name) or not is_local}
    if not is_takeover:
        remember(fleet.members, recorded, time.monotonic())
    _keep_recording_devices(parts, ledger, recorded)
    return ledger


def _keep_recording_devices(parts: Parts, ledger: Ledger, recorded: dict[str, int | None]) -> None:
    """Record the bad devices for a resume, from now on whenever they differ from those that are `recorded`."""

    def record() -> None:
        nonlocal recorded
        if (devices := bad_devices(parts.fleet.members)) != recorded:
            parts.term.check()
            recorded = devices
            record_bad_devices(parts.folder, ledger.next_step, devices)

    parts.fleet.observers.append(record)


def _record_dtype(parts: Parts) -> RunConfig:
    """Replace `dtype: auto` by the first replica's choice, also in config.yaml, and return the configuration."""
    controls = parts.controls
    if controls.config.dtype == "auto":
        controls.config = controls.config.with_dtype(parts.fleet.handshake.dtype)
        parts.folder.write_config(controls.config)
        parts.journal.say(f"dtype: auto is {controls.config.dtype}, by the first replica's device")
    return controls.config


def _create_ledger(folder: RunFolder, first: HandshakeReply, trainable_file: bytes) -> Ledger:
    """Create the ledger of a new run, with the header that its first replica has made."""
    folder.write_trainable_file(trainable_file)
    return folder.store.create_ledger(first.header)


def _continue_ledger(
    ledger: Ledger, folder: RunFolder, config: RunConfig, first: HandshakeReply, is_takeover: bool
) -> None:
    """Make a ledger ready for its next step, or raise a `ZorayError` if the first replica does not fit its header."""
    check_header(ledger.header, first.identity, config, folder.store.locate("config.yaml"))
    if not is_takeover:
        take_back_skipped(ledger, folder, config)


def _first_state(parts: Parts, ledger: Ledger, first: HandshakeReply, handover: Handover | None) -> State:
    """Return the state at the ledger's end, with what earlier coordinators have left."""
    fleet = parts.fleet
    end = read_end(ledger)
    interim = interim_steps(parts.controls.config, first.tokens_per_example, first.eval_tokens)
    config = parts.controls.config.model_copy(update={"grow": parts.controls.grow})
    reducers = partial(fleet.reducers.make, fleet.config)
    of_run = protocol_settings(config, first.eval_batches, ledger.header, reducers, first.is_quantized, first.trainable)
    if of_run.pacing is not None:  # so that a resume or a takeover keeps the batch
        of_run = replace(of_run, pacing=replace(of_run.pacing, useful_size=parts.journal.progress.useful_batch_size))
    workers = fleet.workforce.first_workers(fleet.members, of_run.pacing, ledger.next_step, end.pace, end.pace_before)
    # Skipped steps that a resume cannot take back must not end the run before its first pass.
    skipped = end.skipped
    if config.privacy and handover is None:
        skipped = 0
    elif skipped == MAX_SKIPPED_STEPS and handover is None:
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
    doubts = parts.doubts.read()
    state.earlier_work = doubts.of_guests
    if handover is None or not handover.step:  # otherwise the last coordinator knew them, and more
        state = doubts.continued(state)
    return state if handover is None else handover.continued(state)
