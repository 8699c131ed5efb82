"""What a run that goes on keeps of its configuration, and what is refused before Ray starts."""

from __future__ import annotations

import math

from launch._internal.terminal.console import plain_console
from zoray._core.config.load import within_upload
from zoray._core.ledger.commits import Pace
from zoray._core.pacing.pace import progress_at
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.schema.batch_schedule import LARGEST_SIZES
from zoray._core.schema.fixed import changed
from zoray._core.system.files import exists
from zoray.errors import DataError, RunError, shorten


def lengthened(begun: RunConfig, config: RunConfig, has_rate: bool) -> RunConfig:
    """Return a run file's configuration with the run's own value of what follows from its length.

    Args:
        has_rate: Whether the file gives `learning_rate`. The default depends on `max_steps`.
    """
    if (begun.estimator, begun.method) != (config.estimator, config.method):
        return config  # another run, whose rate means something else
    rate = config.learning_rate if has_rate else begun.learning_rate
    # Epochs have been turned into `max_steps`. The ledger records those of the start, and has counted progress by them.
    epochs = {"num_train_epochs": begun.num_train_epochs, "expected_examples": begun.expected_examples}
    kept = config.model_copy(update={"learning_rate": rate, **epochs})
    if config.learning_rate not in (None, kept.peak_rate) and not changed(begun, kept):
        default = f"a new run of {config.max_steps} steps would have {config.peak_rate:g}"
        plain_console(stderr=True).print(f"note: the run keeps its learning_rate of {kept.peak_rate:g}; {default}")
    return kept


def length_advice(folder: RunFolder, key: str) -> str:
    """Return what to add to the refusal of another value of a key, if that is the length of the run or of a step."""
    if key in LARGEST_SIZES and folder.config().can_grow:
        return f". {key} and its schedule are fixed, but with grow=replicas the batch follows the replicas"
    if key not in ("max_steps", "num_train_epochs"):
        return ""
    return (
        ". max_steps can change only with lr_scheduler_type: constant and a warmup in steps. To train these weights "
        f"further, `zoray export {folder.reference} --to DIR`, and start a new run with model=DIR"
    )


def check_length(config: RunConfig, committed: int, last: Pace | None = None) -> None:
    """Raise a `RunError` if the run has a step already that it would not have begun with this `max_steps`.

    Args:
        last: Pace of the last commit, if it has one. A large step may end beyond `max_steps`.
    """
    if (last.start if last else committed - 1) < config.max_steps:
        return
    done = math.ceil(progress_at(committed, last))
    worth = f", which count as {done} of the first size" if last else ""
    what = f"max_steps is {config.max_steps}, but {committed} steps are committed{worth}."
    advice = f"it is the run's total: for {config.max_steps} more, give max_steps={done + config.max_steps}"
    raise RunError(what, where="max_steps", advice=advice)


def check_upload(config: RunConfig) -> None:
    """Raise a `DataError` if the run has read files from an upload that is gone."""
    gone = [relative for path in config.files if (relative := within_upload(path)) and not exists(path)]
    if gone:
        what = f"The run has read {shorten(gone)} from an upload, which Ray has deleted since."
        advice = "upload a folder with these files again, or name copies: task.train=PATH task.eval=PATH model=PATH"
        raise DataError(what, where="--working-dir", advice=advice)
