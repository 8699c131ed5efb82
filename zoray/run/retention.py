"""The folder of a run's snapshots: which ones it has, and deleting those that `keeping` does not keep.

It needs no torch. The coordinator prunes the folder, because only it knows the best evaluation.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Container, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from zoray.ledger.evaluation import comparable_rows, metrics_in
from zoray.ledger.floor import Floor
from zoray.run.folder import RunFolder
from zoray.run.keeping import Stock, data_of, unneeded_steps
from zoray.run.keeping import best_of as best_of
from zoray.run.keeping import kept_by_replica as kept_by_replica
from zoray.run.own_files import remove_snapshot
from zoray.schema import RunConfig
from zoray.system import files as stores
from zoray.system.deleting import Proof

MANIFEST = "snapshot.json"
MOMENTS = "moments.safetensors"

SLOWEST_RATE = 5e6
"""Bytes a second of the slowest upload that the snapshot of the last step is given time for."""

_SPARE_BYTES = 64 << 20
"""Disk space that a snapshot leaves for commits."""

_RECENT = 8
"""Snapshots among which incomplete ones are looked for. A run may keep thousands, and each look is a request."""

_CLAIM = ".pruned-by-coordinator-up-to-"
"""Start of a file's name, which ends with a step. A replica that finds none has a disk of its own, and prunes that."""

_BEYOND_CLAIM = 8
"""Snapshots behind a claim's step that a replica leaves. If there are more, the claim's coordinator has gone."""

_NAME = re.compile(r"step-(\d+)(?:-([0-9a-f]{16}))?")
"""Name of a snapshot. That of a floor's copy may end with the digest."""


class Shelf:
    """The folder of a run's snapshots. Its methods raise an `OSError` if that fails.

    Attributes:
        place: Path or URI of the folder.
    """

    def __init__(self, folder: RunFolder, config: RunConfig) -> None:
        self.place = folder.snapshots_of(config)
        self.folder = folder
        self.config = config
        self._complete: set[int] = set()

    def claim(self, end: int) -> None:
        """Tell the replicas that see this folder to leave the snapshots up to a step, and a few more, to the caller."""
        claims = _numbers(self.place, _CLAIM)
        if end not in claims:
            with stores.new_files(self.place) as staging:
                (staging / f"{_CLAIM}{end}").touch()
        for other in set(claims) - {end}:
            stores.delete(f"{self.place}/{_CLAIM}{other}", Proof.of_job(self.place))

    def look(self, end: int, floor: Floor | None) -> Stock:
        """Return what is stored up to a step, whose evaluation and digest are in the tables."""
        steps = (step for step in _numbers(self.place, "step-") if step <= end)
        self._complete = {step for step in steps if step in self._complete or is_complete(self.place, step)}
        rows = [row for row in self.folder.scan("digests") if row["step"] in self._complete or row.get("saved")]
        usable = {int(row["step"]): str(row["digest"]) for row in rows if row["step"] in self._complete}
        interval = self.config.save_steps
        # The table also knows those of an earlier `save_steps`, and of a batch that has grown.
        promised = {int(row["step"]) for row in rows if row.get("saved") or (interval and row["step"] % interval == 0)}
        if floor:
            usable |= floor.digests
            promised |= {step for step, entry in floor.kept.items() if entry.is_promised}
            if not floor.kept:  # it does not say which snapshots were promised
                promised |= {step for step in usable if step <= floor.step}
        return Stock(frozenset(self._complete), usable, frozenset(promised), _series(self.folder, end), floor)

    def prune(self, stock: Stock, spared: Container[int] = ()) -> Stock:
        """Delete the snapshots that are neither kept nor `spared`, and return what is left."""
        deleted = {step for step in unneeded_steps(stock, self.config) if step not in spared}
        for step in sorted(deleted):
            self._complete.discard(step)
            remove_snapshot(f"{self.place}/step-{step}", Proof.of_job(self.place))
        usable = {step: digest for step, digest in stock.usable.items() if step not in deleted}
        recorded = stock.floor.digests if stock.floor else {}
        return replace(stock, complete=stock.complete - deleted, usable=usable | recorded)


def prune_unclaimed(folder: str, step: int, keep: int) -> None:
    """As the writer of a step's snapshot, delete all but the `keep` newest of those that no coordinator prunes."""
    # Later snapshots stay: a straggler may be the last to finish.
    steps = [other for other in snapshot_steps(folder) if other <= step]
    if len(steps) > keep and (claims := _numbers(folder, _CLAIM)):
        steps = [other for other in steps if other > claims[-1]]
        keep = max(keep, _BEYOND_CLAIM)
    for old in steps[:-keep]:
        remove_snapshot(f"{folder}/step-{old}", Proof.of_job(folder))


def remove_incomplete(folder: str, before: int) -> None:
    """Delete what killed replicas have left of the last snapshots: it may fill the disk."""
    for step in [step for step in snapshot_steps(folder) if step < before][-_RECENT:]:
        if not is_complete(folder, step):
            remove_snapshot(f"{folder}/step-{step}", Proof.of_job(folder))


def has_room(folder: str, size: int) -> bool:
    """Return whether the disk has room for a snapshot. A full one ends the run, whose commits go there too."""
    return stores.free_bytes(folder) >= size + _SPARE_BYTES


def eval_losses(folder: RunFolder, end: int) -> dict[int, float]:
    """Return what the best step has least of, for the evaluations on the same data as the last.

    As in TRL, the base model's is left out. If the last one has lost the score that ranks them, it ties with the best,
    and so wins: a function that has broken in mid-run must not discard the steps since.
    """
    rows = [row for row in folder.rows("evaluations") if _may_be_best(row)]
    losses = _comparable_losses(rows, end)
    last: dict[str, Any] = next((row for row in reversed(rows) if row["step"] in losses), {})
    has_lost_score = any(first.mean is None for first in metrics_in(last)[:1]) and math.isfinite(last["loss_sum"])
    if has_lost_score or last.get("count") == 0:
        losses[last["step"]] = min(filter(math.isfinite, losses.values()), default=0.0)
    return losses


def left_out_steps(folder: RunFolder, end: int) -> list[int]:
    """Return the trained steps up to `end` that were evaluated, but are not among `eval_losses`."""
    rows = [row for row in folder.rows("evaluations") if _may_be_best(row)]
    losses = _comparable_losses(rows, end)
    return [int(row["step"]) for row in rows if 0 < row["step"] <= end and row["step"] not in losses]


def best_step(folder: RunFolder, end: int, floor: Floor | None) -> tuple[int | None, str]:
    """Return the step with the best evaluation, and what is wrong with their table, if anything is.

    Up to the floor its record counts, because the table has no checksum.
    """
    rows = [row for row in folder.rows("evaluations") if _may_be_best(row) and 0 < row["step"] <= end]
    losses = eval_losses(folder, end)
    best = best_of(losses)
    lines = sum(1 for _ in folder.lines("evaluations"))
    fault = ""
    if not rows and end:
        fault = "has no evaluation of a trained step"
    elif sum(map(_has_loss, folder.scan("evaluations"))) < lines:
        fault = "has damaged rows"
    elif rows and rows[-1]["step"] < end:
        fault = f"has no evaluation after step {rows[-1]['step']}"
    kept = sorted(floor.kept.items()) if floor else []
    recorded = [(series, step, loss) for step, entry in kept for series, loss in entry.best.items()]
    if floor is None or not recorded:
        return best, fault
    latest = data_of(_series_of(rows[-1]) if rows else recorded[-1][0])
    without_digest = {row["step"] for row in rows if not row.get("data")}
    of_floor = {
        step: loss
        for series, step, loss in recorded
        if (step in losses if step in without_digest else data_of(series) == latest)
    }
    if not of_floor:
        return best, fault or f"ends with other held-out data than those on which step {recorded[-1][1]} was the best"
    chosen = best_of({step: loss for step, loss in losses.items() if step >= floor.step} | of_floor)
    return chosen, fault or ("" if chosen == best else "differs from what the ledger has recorded")


def _has_loss(row: dict[str, Any]) -> bool:
    return row.keys() >= {"loss_sum", "count", "part_losses"}


def _may_be_best(row: dict[str, Any]) -> bool:
    """Leave out the evaluations that are marked as `glance`: they have no snapshot, and may be compacted away."""
    return _has_loss(row) and not row.get("glance")


def _series_of(row: dict[str, Any]) -> str:
    """Return a name of what an evaluation measures: its digest, or in rows without one, the number of examples."""
    return str(row.get("data") or f"/{row['count']}")


def _series(folder: RunFolder, end: int) -> dict[str, dict[int, float]]:
    """Return the losses of each series of evaluations. A resume with other held-out data or scoring begins one."""
    rows = [row for row in folder.scan("evaluations") if _may_be_best(row) and row["step"] <= end]
    stops = {_series_of(row): stop for stop, row in enumerate(rows, 1)}
    return {series: _comparable_losses(rows[:stop], end) for series, stop in stops.items()}


def _comparable_losses(evaluations: Iterable[dict[str, Any]], end: int) -> dict[int, float]:
    rows = [row for row in comparable_rows(evaluations) if 0 < row["step"] <= end]
    comparable = [row for row in rows if rows[-1].get("data") or row["count"] == rows[-1]["count"]]
    return {int(row["step"]): _ranked_loss(row) for row in comparable}


def _ranked_loss(row: dict[str, Any]) -> float:
    """Return what the best step has least of: the negative first score of `task.metrics`, or else the loss.

    Class weights raise the unweighted loss on purpose, so with them it is 1 - macro F1.
    """
    loss: float = row["loss_sum"] / row["count"] if row["count"] else math.nan
    if (metrics := metrics_in(row)) and math.isfinite(loss):
        return math.nan if metrics[0].mean is None else -metrics[0].mean
    return 1 - row["macro_f1"] if row.get("class_weight") == "set" and math.isfinite(loss) else loss


def is_complete(folder: str, step: int) -> bool:
    """Return whether the snapshot of a step has its manifest, which is written last."""
    return MANIFEST in stores.list_names(f"{folder}/step-{step}")


def snapshot_steps(folder: str) -> list[int]:
    """Return the steps that have a snapshot, complete or not, in ascending order."""
    return sorted({step for step, _ in snapshot_names(folder).values()})


def snapshot_names(folder: str) -> dict[str, tuple[int, str]]:
    """Return by its name the step of each snapshot in a folder, and the digest (hex) if the name has one."""
    matches = filter(None, map(_NAME.fullmatch, stores.list_names(folder)))
    return {match[0]: (int(match[1]), match[2] or "") for match in matches}


def snapshot_place(folder: str, step: int, digest: str) -> str:
    """Return the path or URI of a step's snapshot in a folder: with the digest in its name, if there is such a one."""
    place = f"{folder}/step-{step}"
    return f"{place}-{digest}" if stores.list_names(f"{place}-{digest}") else place


def _numbers(folder: str, prefix: str) -> list[int]:
    names = (name.removeprefix(prefix) for name in stores.list_names(folder) if name.startswith(prefix))
    return sorted(int(name) for name in names if name.isdecimal())


def part_names(snapshot: Path) -> list[str]:
    """Return the names of a local snapshot's parts. If its manifest is damaged, the files tell their number."""
    sizes = {int(file.stem.rpartition("-")[2]) for file in snapshot.glob("part-*-of-*.safetensors")}
    size = max(sizes, default=1)
    with suppress(FileNotFoundError, KeyError, TypeError, ValueError):
        if (stated := json.loads((snapshot / MANIFEST).read_text())["parts"]) in sizes:
            size = stated
    return [part_name(rank, size) for rank in range(size)]


def part_name(rank: int, size: int) -> str:
    """Return the name of the file with one process's weights."""
    return f"part-{rank}-of-{size}.safetensors"
