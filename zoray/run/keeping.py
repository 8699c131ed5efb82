"""Which steps a run keeps, and how far its floor may rise: pure functions of what is stored.

Above the floor a snapshot is a cache, since replay can make it again. At and below the floor it is the only copy.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from zoray.ledger.floor import Floor
from zoray.schema import RunConfig
from zoray.system.files import is_uri

WITHOUT_SAVE_STEPS = 2
"""Default number of the newest snapshots that stay, of those that only save replay time."""


@dataclass(frozen=True)
class Stock:
    """What a run has stored, up to a step.

    Attributes:
        complete: Steps of the complete snapshots in the run's folder of snapshots.
        usable: Digest (hex) by step, of those that replicas agreed on and of those that the floor records.
        promised: Steps that `save_steps` or `zoray compact` keeps, whether or not they have a snapshot.
        losses: Eval loss by step, for each series of evaluations that can be compared with each other.
    """

    complete: frozenset[int]
    usable: dict[int, str]
    promised: frozenset[int]
    losses: dict[str, dict[int, float]]
    floor: Floor | None

    @property
    def floor_step(self) -> int:
        """Return the step of the floor, or 0."""
        return self.floor.step if self.floor else 0


class Reason(NamedTuple):
    """Why a step is kept. With neither reason, it is the floor or one of the newest.

    Attributes:
        is_promised: Whether only `save_total_limit` may remove it.
        best: Its eval loss in each series of which it is the best step.
    """

    is_promised: bool
    best: dict[str, float]


def kept_steps(stock: Stock, config: RunConfig, floor: int) -> dict[int, Reason]:
    """Return the steps that stay with the floor at a step, in ascending order. It and best ones may lack a snapshot.

    As in transformers, `save_total_limit` counts the best steps, and spares them and the newest.
    """
    limit = config.save_total_limit
    steps = sorted(stock.usable)
    promised = stock.promised.intersection(steps)
    newest = steps[-(limit or WITHOUT_SAVE_STEPS) :]
    if config.save_steps is not None:
        newest = [] if promised else steps[-1:]
    regular = sorted({*promised, *newest})
    best = _best_steps(stock, math.inf)
    spared = {*regular[-1:], *(step for step in best if step in stock.usable)}
    others = [step for step in reversed(regular) if step not in spared]
    within_limit = others if limit is None else others[: max(0, limit - len(spared))]
    best |= _best_steps(stock, floor)  # a rollback may still remove a better one above the floor
    kept = {*spared, *within_limit, *best, floor} - {0}
    return {step: Reason(step in stock.promised, best.get(step, {})) for step in sorted(kept)}


def lacking_steps(stock: Stock, config: RunConfig, floor: int) -> list[int]:
    """Return the steps without a snapshot that a floor at this step would have to keep."""
    return [step for step in kept_steps(stock, config, floor) if step <= floor and step not in stock.usable]


def floor_candidates(stock: Stock, config: RunConfig, highest: int) -> list[int]:
    """Return the steps of the kept snapshots above the floor and up to `highest`, the newest first."""
    kept = kept_steps(stock, config, stock.floor_step)
    return [step for step in reversed(kept) if stock.floor_step < step <= highest and step in stock.usable]


def unneeded_steps(stock: Stock, config: RunConfig) -> list[int]:
    """Return the steps that may be deleted from the folder of snapshots. The floor must give one up first."""
    kept = set(kept_steps(stock, config, stock.floor_step))
    if floor := stock.floor:
        kept |= floor.digests.keys()
        # The floor has copies of these. In a folder they are links, and take no room.
        moved = ("floor", "snapshots") if is_uri(config.snapshot_dir or "") else ("floor",)
        kept -= {step for step, entry in floor.kept.items() if entry.home in moved}
    # The table of digests may be lost, and come back.
    kept |= {step for step in stock.complete if step < stock.floor_step and step not in stock.usable}
    unneeded = sorted(stock.complete - kept)
    return unneeded if stock.usable else unneeded[: -(kept_by_replica(config) or len(unneeded))]


def kept_by_replica(config: RunConfig) -> int | None:
    """Return how many of the newest snapshots stay in a folder that the coordinator does not see. None is all."""
    return config.save_total_limit or (None if config.save_steps else WITHOUT_SAVE_STEPS)


def best_of(losses: dict[int, float]) -> int | None:
    """Return the step with the lowest loss, and the latest of several."""
    finite = [step for step in sorted(losses, reverse=True) if math.isfinite(losses[step])]
    return min(finite, key=losses.__getitem__, default=None)


def data_of(series: str) -> str:
    """Return the digest in the name of a series: `DIGEST`, or `/COUNT` for evaluations without one.

    A floor may have `DIGEST/BATCHES`, which is the same series.
    """
    return series.partition("/")[0]


def _best_steps(stock: Stock, end: float) -> dict[int, dict[str, float]]:
    """Return the best step of each series among those within reach up to `end`, with its loss by series."""
    with_floor = {series: dict(losses) for series, losses in stock.losses.items()}
    for step, entry in (stock.floor.kept if stock.floor else {}).items():
        for series, loss in entry.best.items():
            with_floor.setdefault(data_of(series) or series, {}).setdefault(step, loss)
    best: dict[int, dict[str, float]] = {}
    # The two differ if the table has lost rows. Commands then advise the best of those that are left.
    for series, losses in (*stock.losses.items(), *with_floor.items()):
        within_reach = (step for step in losses if step >= stock.floor_step or step in stock.usable)
        if winner := best_of({step: losses[step] for step in within_reach if step <= end}):
            best.setdefault(winner, {})[series] = losses[winner]
    return best
