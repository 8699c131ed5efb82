"""Which snapshots a run has, and which of them stay: those of `save_steps`, and that of the best evaluation.

It needs no torch. The coordinator prunes the folder, because only it knows the best evaluation.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from zoray._core.evaluation import comparable_rows
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.system import files as stores

MANIFEST = "snapshot.json"
MOMENTS = "moments.safetensors"

_CLAIM = ".pruned-by-coordinator-up-to-"
"""Start of a file's name, which ends with a step. A replica that finds none has a disk of its own, and prunes that."""

_BEYOND_CLAIM = 8
"""Snapshots behind a claim's step that a replica leaves. If there are more, the claim's coordinator has gone."""

_WITHOUT_SAVE_STEPS = 2
"""Default number of the newest snapshots that stay, of those that only save replay time."""


class Stock(NamedTuple):
    """The complete snapshots of a run up to a step.

    Attributes:
        usable: Digest (hex) that replicas agreed on, by the step of each snapshot that has one.
        kept, unneeded: Steps of the snapshots that stay, and of those that may be deleted, in ascending order.
        best: Step of the best evaluation, whether or not it has a snapshot.
    """

    usable: dict[int, str]
    kept: list[int]
    unneeded: list[int]
    best: int | None


class Shelf:
    """The folder of a run's snapshots. Its methods raise an `OSError` if that fails.

    Attributes:
        place: Path or URI of the folder.
    """

    def __init__(self, folder: RunFolder, config: RunConfig) -> None:
        self.place = folder.snapshots_of(config)
        self._folder = folder
        self._config = config
        self._complete: set[int] = set()

    def claim(self, end: int) -> None:
        """Tell the replicas that see this folder to leave the snapshots up to a step, and a few more, to the caller."""
        claims = _numbers(self.place, _CLAIM)
        if end not in claims:
            with stores.new_files(self.place) as staging:
                (staging / f"{_CLAIM}{end}").touch()
        for other in set(claims) - {end}:
            stores.remove(f"{self.place}/{_CLAIM}{other}")

    def look(self, end: int) -> Stock:
        """Return the snapshots up to a step, whose evaluation and digest are in the tables."""
        steps = (step for step in snapshot_steps(self.place) if step <= end)
        self._complete = {step for step in steps if step in self._complete or is_complete(self.place, step)}
        rows = [row for row in self._folder.scan("digests") if row["step"] in self._complete]
        usable = {int(row["step"]): str(row["digest"]) for row in rows}
        interval = self._config.save_steps
        # The table also knows those of an earlier `save_steps`, and of a batch that has grown.
        saved = {int(row["step"]) for row in rows if row.get("saved") or (interval and row["step"] % interval == 0)}
        best = best_of(eval_losses(self._folder, end))
        kept = _kept(sorted(usable), saved, best, self._config)
        unneeded = sorted(self._complete.difference(kept))
        if not kept:  # the table of digests may be lost, and come back
            unneeded = unneeded[: -(kept_by_replica(self._config) or len(unneeded))]
        return Stock(usable, kept, unneeded, best)

    def prune(self, stock: Stock) -> None:
        """Delete the snapshots that are not kept."""
        for step in stock.unneeded:
            self._complete.discard(step)
            stores.remove(f"{self.place}/step-{step}")


def kept_by_replica(config: RunConfig) -> int | None:
    """Return how many of the newest snapshots stay in a folder that the coordinator does not see. None is all."""
    return config.save_total_limit or (None if config.save_steps else _WITHOUT_SAVE_STEPS)


def prune_unclaimed(folder: str, step: int, keep: int) -> None:
    """As the writer of a step's snapshot, delete all but the `keep` newest of those that no coordinator prunes."""
    # Later snapshots stay: a straggler may be the last to finish.
    steps = [other for other in snapshot_steps(folder) if other <= step]
    if len(steps) > keep and (claims := _numbers(folder, _CLAIM)):
        steps = [other for other in steps if other > claims[-1]]
        keep = max(keep, _BEYOND_CLAIM)
    for old in steps[:-keep]:
        stores.remove(f"{folder}/step-{old}")


def _kept(steps: list[int], saved: Collection[int], best: int | None, config: RunConfig) -> list[int]:
    """Return the snapshots that stay. As in transformers, the limit counts the best, and spares it and the newest."""
    limit = config.save_total_limit
    newest = steps[-(limit or _WITHOUT_SAVE_STEPS) :] if config.save_steps is None else [] if saved else steps[-1:]
    regular = sorted({*saved, *newest})
    spared = {*regular[-1:], *(step for step in steps if step == best)}
    others = [step for step in reversed(regular) if step not in spared]
    return sorted({*spared, *others[: None if limit is None else max(0, limit - len(spared))]})


def eval_losses(folder: RunFolder, end: int) -> dict[int, float]:
    """Return the losses of the evaluations on the same data as the last. As in TRL, the base model's is left out."""
    rows = [row for row in comparable_rows(folder.rows("evaluations")) if 0 < row["step"] <= end]
    comparable = [row for row in rows if len(row["part_losses"]) == len(rows[-1]["part_losses"])]
    return {int(row["step"]): row["loss_sum"] / row["count"] if row["count"] else math.nan for row in comparable}


def best_of(losses: dict[int, float]) -> int | None:
    """Return the step with the lowest loss, and the latest of several."""
    finite = [step for step in sorted(losses, reverse=True) if math.isfinite(losses[step])]
    return min(finite, key=losses.__getitem__, default=None)


def is_complete(folder: str, step: int) -> bool:
    """Return whether the snapshot of a step has its manifest, which is written last."""
    return MANIFEST in stores.list_names(f"{folder}/step-{step}")


def snapshot_steps(folder: str) -> list[int]:
    """Return the steps that have a snapshot, complete or not, in ascending order."""
    return _numbers(folder, "step-")


def _numbers(folder: str, prefix: str) -> list[int]:
    names = (name.removeprefix(prefix) for name in stores.list_names(folder) if name.startswith(prefix))
    return sorted(int(name) for name in names if name.isdecimal())


def part_name(rank: int, size: int) -> str:
    """Return the name of the file with one process's weights."""
    return f"part-{rank}-of-{size}.safetensors"
