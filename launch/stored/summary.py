"""A run without a coordinator, as its store tells it: its status, in a coordinator's form, and why a start failed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pydantic_core

from actors.metrics.batch_report import with_pace
from actors.metrics.from_rows import with_figures_of
from actors.metrics.machine_time import latest_totals, seconds_in
from actors.metrics.overview import overview
from actors.metrics.status import Progress, RunStatus, after_row
from launch.stored.code import Outline, outline, stored_keys
from zoray.errors import ResourceError, RunError, ZorayError
from zoray.ledger.evaluation import metrics_in
from zoray.ledger.store.base import LOG
from zoray.masking import mask_environment
from zoray.run.folder import RunFolder, StorageError
from zoray.step.pacing.pace import pace_before
from zoray.system.deleting import Proof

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
    "waiting",
    "advised_delay",
    "lacks_passes",
    "machine_seconds",
    "distinct_examples",
    "forwards",
    "transfer_share",
    "least_useful_replicas",
    "most_useful_replicas",
    "batch_limit",
    "is_limited_by_noise",
)
"""The fields of `Progress` in the JSON of a stored run."""

_START_ERROR = "The last start of "


def follow(folder: RunFolder, ask: Callable[[], RunStatus], show: Callable[[RunStatus], None]) -> None:
    """Ask for a run's status and show it, twice a second, until the run is no longer in progress."""
    while folder.store.in_progress():
        with suppress(ResourceError, RunError):  # its coordinator is busy, or has just ended
            show(ask())
        time.sleep(_POLL_SECONDS)


def stored_status(folder: RunFolder, known: Outline | None = None) -> RunStatus:
    """Return a run's status without its curve and evaluations. Unless it is in progress, its ledger is checked too.

    Args:
        known: The run's outline, if its config.yaml must not be loaded: that can import code.
    """
    stored = folder.read_state()
    alive = folder.store.in_progress()
    if not alive and stored.get("state") in ("starting", "running", None):
        stored = folder.read_state()  # the job may have ended properly since the first read
    state = stored.get("state", "starting")
    text = stored.get("text")
    if state in ("starting", "running") and not alive:
        state = "lost"
        text = "its job was killed"
        if not folder.store.has_ledger() and "tokens" in folder.store.names():
            text = "it ended before its first step, and keeps its tokens"
        elif not folder.store.has_ledger():
            state = "damaged"
            text = "it ended before its first step; remove its folder, and start it anew"
    last = folder.last("steps") or {}
    if last.get("signal_share") == 0 and last.get("gradient_rms"):  # without a measured signal they are guesses
        last = {name: value for name, value in last.items() if name not in ("noise_scale", "useful_replicas")}
    progress = after_row(with_figures_of(Progress(0, 0), last), last)
    done = progress.done
    try:
        max_steps, metric, _ = known or outline(folder)
        progress = replace(progress, max_steps=max_steps, metric=metric, done=done and min(done, float(max_steps)))
        if not alive and folder.store.has_ledger():
            with folder.store.open_ledger(quick=True) as ledger:  # the table may lack its last rows
                progress = with_pace(replace(progress, step=ledger.next_step), pace_before(ledger))
        progress = replace(progress, machine_seconds=seconds_in(latest_totals(folder, last)))
    except StorageError:
        raise  # an outage says nothing about the run
    except ZorayError as error:
        state = "damaged"
        text = error.what.rstrip(".") + (f" ({error.where})" if error.where else "")
    progress = replace(progress, activity=state, hides_times=True)
    return RunStatus(folder.name, state, target=0, replicas=(), progress=progress, faults={}, text=text)


def stored_overview(folder: RunFolder, status: RunStatus) -> dict[str, str | None]:
    """Return the `overview` of a run with this stored status, which has no length if config.yaml cannot be read."""
    return overview(folder, status.progress, stored_keys(folder) if status.progress.max_steps else {})


def as_listed(folder: RunFolder, status: RunStatus) -> dict[str, Any]:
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
        "held_out_metrics": {sums.name: sums.mean for sums in metrics_in(evaluation)},
        "adapter_only": bool(status.progress.max_steps) and outline(folder).adapter_only,
        **stored_overview(folder, status),
    }


def to_json(value: object) -> str:
    """Return one line of JSON; numbers that are not finite are null."""
    return pydantic_core.to_json(value, inf_nan_mode="null").decode()


def write_start_error(folder: RunFolder, error: ZorayError, text: str) -> None:
    """Keep why `zoray train --or-resume` has failed to start, if the store works: a second error would hide the first.

    A scheduler that repeats the command may discard its output, as KubeRay does with each retry.

    Args:
        text: What may be stored of the error's message.
    """
    at = datetime.now(UTC).isoformat(timespec="seconds")
    content = f"{_START_ERROR}{folder.name} failed at {at}, with status {error.exit_code}: {mask_environment(text)}\n"
    with suppress(OSError, StorageError):
        store = RunFolder.at(folder.output_dir).store
        if read_start_error(folder) or not store.read(_error_file(folder)):
            store.write(_error_file(folder), content.encode(errors="backslashreplace"))


def read_start_error(folder: RunFolder) -> str:
    """Return what `write_start_error` has kept, or an empty string. A user may have access to the run alone."""
    with suppress(OSError, StorageError):
        content = RunFolder.at(folder.output_dir).store.read(_error_file(folder)) or b""
        return content.decode(errors="replace").rstrip() if _is_start_error(content) else ""
    return ""


def remove_start_error(folder: RunFolder) -> None:
    """Remove the error of an earlier start, now that one has succeeded. That is no reason for the run to fail."""
    with suppress(OSError, StorageError):
        store = RunFolder.at(folder.output_dir).store
        name = _error_file(folder)
        if proof := Proof.by_content(store.locate(name), store.read(name), _is_start_error):
            store.remove(name, proof)


def _is_start_error(content: bytes) -> bool:
    return content.startswith(_START_ERROR.encode())


@contextmanager
def explaining_absence(run: str, output_dir: str) -> Iterator[None]:
    """Replace the error of `RunFolder.find` in the block by that of the run's start, if one has failed."""
    try:
        yield
    except StorageError:
        raise
    except RunError:
        folder = RunFolder.meant_by(run, output_dir)
        is_whole_bucket = folder.output_dir.endswith(":")
        if not is_whole_bucket and (error := read_start_error(folder)):
            raise RunError(error) from None
        raise


def read_log(run: str, output_dir: str) -> bytes:
    """Return a run's log.txt, followed by the error of its last start if that has failed."""
    with explaining_absence(run, output_dir):
        folder = RunFolder.find(run, output_dir)
    error = read_start_error(folder)
    return b"".join(folder.store.lines(LOG)) + (f"{error}\n".encode() if error else b"")


def _error_file(folder: RunFolder) -> str:
    return f".{folder.name}.error"  # beside the folder, because a run that fails before its first step has none
