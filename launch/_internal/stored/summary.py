"""The status of a run that has no coordinator, as its folder tells it. It is the record that a coordinator sends."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pydantic_core

from actors._internal.reporting.growth import with_batch_of, with_pace
from actors._internal.reporting.status import Progress, RunStatus
from launch._internal.stored.code import Outline, outline
from zoray._core.pacing.pace import pace_before
from zoray._core.run.folder import RunFolder, StorageError
from zoray.errors import ResourceError, RunError, ZorayError

_POLL_SECONDS = 0.5

_LISTED = (
    "step",
    "loss",
    "metric",
    "goodput",
    "epsilon",
    "done",
    "batch_size",
    "passes",
    "examples_per_second",
    "noise_scale",
    "useful_replicas",
    "noise_is_lower_bound",
    "sites",
)
"""The fields of `Progress` in the JSON of a stored run."""


def in_progress(folder: RunFolder) -> bool:
    """Return whether a coordinator works on the run, or one is about to."""
    return folder.store.in_progress()


def follow(folder: RunFolder, ask: Callable[[], RunStatus], show: Callable[[RunStatus], None]) -> None:
    """Ask for a run's status and show it, twice a second, until the run is no longer in progress."""
    while in_progress(folder):
        with suppress(ResourceError, RunError):  # its coordinator is busy, or has just ended
            show(ask())
        time.sleep(_POLL_SECONDS)


def stored_status(folder: RunFolder, known: Outline | None = None) -> RunStatus:
    """Return a run's status without its curve and evaluations. Unless it is in progress, its ledger is checked too.

    Args:
        known: The run's outline, if its config.yaml must not be loaded: that can import code.
    """
    stored = folder.read_state()
    alive = in_progress(folder)
    state = stored.get("state", "starting")
    text = stored.get("text")
    if state in ("starting", "running") and not alive:
        state = "lost"
        text = "its job was killed"
        if not folder.store.has_ledger():
            state = "damaged"
            text = "it ended before its first step; remove its folder, and start it anew"
    last = folder.last("steps") or {}
    step = last.get("step", -1) + 1
    done = None if last.get("progress", step) == step else last["progress"]
    progress = Progress(
        step, 0, loss=last.get("loss"), goodput=last.get("goodput"), epsilon=last.get("epsilon"), done=done
    )
    try:
        max_steps, metric, _ = known or outline(folder)
        progress = replace(progress, max_steps=max_steps, metric=metric, done=done and min(done, float(max_steps)))
        if not alive and folder.store.has_ledger():
            with folder.store.open_ledger(quick=True) as ledger:  # the table may lack its last rows
                progress = with_pace(replace(progress, step=ledger.next_step), pace_before(ledger))
    except StorageError:
        raise  # an outage says nothing about the run
    except ZorayError as error:
        state = "damaged"
        text = error.what.rstrip(".") + (f" ({error.where})" if error.where else "")
    progress = replace(with_batch_of(progress, last), activity=state, hides_times=True)
    return RunStatus(folder.name, state, target=0, replicas=(), progress=progress, faults={}, text=text)


def as_listed(folder: RunFolder, status: RunStatus, known: Outline | None = None) -> dict[str, Any]:
    """Return a stored run's status with the flat keys that `zoray list --json` and `zoray status --json` print."""
    evaluation = folder.last("evaluations") or {}
    return {
        "name": status.run,
        "path": folder.address,
        "reference": folder.reference,
        "state": status.state,
        "text": status.text,
        "max_steps": status.progress.max_steps or None,
        **{name: getattr(status.progress, name) for name in _LISTED},
        **{f"held_out_{name}": evaluation.get(name) for name in ("step", "loss", "accuracy")},
        "adapter_only": bool(status.progress.max_steps) and (known or outline(folder)).adapter_only,
    }


def to_json(value: object) -> str:
    """Return one line of JSON; numbers that are not finite are null."""
    return pydantic_core.to_json(value, inf_nan_mode="null").decode()
