"""Finds the evaluated step at which a run did best."""

from __future__ import annotations

import math

from launch._internal.terminal.console import plain_console
from zoray._core.evaluation import comparable_rows
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig


def better_than_last(folder: RunFolder, end: int) -> int | None:
    """Return the step up to `end` with the lowest held-out loss, unless that is the last evaluated one."""
    losses = _losses(folder, end)
    best = _best(losses)
    return None if best is None or best == max(losses) else best


def step_to_load(folder: RunFolder, config: RunConfig, end: int, asked: int | None = None) -> int | None:
    """Return the step that a command takes: the one asked for, or the best if the run says so. None is the last one."""
    if asked is not None or not config.load_best_model_at_end:
        return asked
    best = _best(_losses(folder, end))
    if best is not None:
        plain_console(stderr=True).print(f"load_best_model_at_end: step {best} of {end} has the best evaluation")
    return best


def _losses(folder: RunFolder, end: int) -> dict[int, float]:
    """Return the losses of the evaluations on the same data as the last. As in TRL, the base model's is left out."""
    rows = [row for row in comparable_rows(folder.rows("evaluations")) if 0 < row["step"] <= end]
    comparable = [row for row in rows if len(row["part_losses"]) == len(rows[-1]["part_losses"])]
    return {int(row["step"]): row["loss_sum"] / row["count"] if row["count"] else math.nan for row in comparable}


def _best(losses: dict[int, float]) -> int | None:
    """Return the step with the lowest loss, and the latest of several."""
    finite = [step for step in sorted(losses, reverse=True) if math.isfinite(losses[step])]
    return min(finite, key=losses.__getitem__, default=None)
