"""Where each parameter's sketch and bases lie in flat arrays, so that those of all reach a GPU in one copy."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from zoray.directions.layout import ParamSpec
from zoray.directions.random_signs import Bytes, Directions, vector_bytes
from zoray.ledger.commits import Ranks


@dataclass(frozen=True, slots=True)
class SketchSpec:
    """The sketch C = A^T G B of one parameter.

    Attributes:
        index: is the parameter's position in the layout.
        ranks: are the rows and columns of C.
        entries: says where C is among the entries of all sketches.
        left, right: say where A^T and B^T are among the bytes of all bases; empty for the identity.
    """

    parameter: ParamSpec
    index: int
    ranks: Ranks
    entries: slice
    left: slice
    right: slice


class SketchLayout:
    """The sketches of all parameters that have one.

    Args:
        ranks: gives the ranks of each parameter of the layout, or (0, 0) if it has no sketch.

    Attributes:
        specs: describes each sketch by its parameter's name, in the order of the layout.
        entries: counts the numbers in all sketches.
        basis_bytes: counts the bytes of all bases of one step.
    """

    def __init__(self, directions: Directions, ranks: Sequence[Ranks]) -> None:
        self._directions = directions
        self.specs: dict[str, SketchSpec] = {}
        self.entries = 0
        self.basis_bytes = 0
        for index, (parameter, (left_rank, right_rank)) in enumerate(zip(directions.layout.specs, ranks, strict=True)):
            if not (left_rank and right_rank):
                continue
            entries = _span(self.entries, left_rank * right_rank)
            left = _span(self.basis_bytes, left_rank * vector_bytes(left_rank, parameter.rows))
            right = _span(left.stop, right_rank * vector_bytes(right_rank, parameter.cols))
            self.specs[parameter.name] = SketchSpec(parameter, index, (left_rank, right_rank), entries, left, right)
            self.entries = entries.stop
            self.basis_bytes = right.stop

    def packed_bases(self, step: int) -> Bytes:
        """Return the bits of all bases of a step."""
        packed = np.empty(self.basis_bytes, np.uint8)
        for spec in self.specs.values() if self.basis_bytes else ():
            left, right = self._directions.packed_bases(step, spec.parameter, spec.ranks)
            packed[spec.left] = left.reshape(-1)
            packed[spec.right] = right.reshape(-1)
        return packed


def _span(start: int, size: int) -> slice:
    return slice(start, start + size)
