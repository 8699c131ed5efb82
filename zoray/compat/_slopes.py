"""Names of `zoray.forward.slopes` and `zoray.update.sketched` that only programs for earlier releases use."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from zoray._core.directions import Directions, SketchLayout
from zoray._core.forward.batch import Batch
from zoray._core.forward.slots import Point
from zoray._core.ledger.commits import Commit
from zoray._core.methods.probes import MeanLoss
from zoray._core.update.sketched import sketches_of


class LossSource(Protocol):
    """What slopes need of a `zoray.Replica`."""

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the loss at each point theta + sign epsilon z, on its own batch."""

    def center_loss(self, batch: Batch) -> MeanLoss:
        """Return the loss at theta."""


def sketch_layout(directions: Directions, commit: Commit) -> SketchLayout:
    """Return the layout of a commit's sketches, which is empty if it has none."""
    return SketchLayout(directions, sketches_of(directions, commit).ranks)
