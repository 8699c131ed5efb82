"""The tensors from which layers read the perturbation of each row.

The rows of a forward are divided into equal parts, and each part has a *slot*, which holds a direction and a sign. With
32 rows and 8 slots, rows 0 to 3 use slot 0. Slots are written before a forward, and layers only read them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from zoray.model.forward.rows import RowsUnclear
from zoray.shards.turns import is_taking_turns, own_attributes, own_state
from zoray.spsa.directions import Address, Directions, ParamSpec, unpack_signs
from zoray.system.transfers import upload_all

Point = tuple[Address, int]
"""The weights theta + sign * epsilon * z: the address of the direction z, and the sign, which may be 0."""

_SIGNS_OF_BYTE = unpack_signs(np.arange(256, dtype=np.uint8), 8 * 256).view(np.int64)
"""The eight int8 signs of each value of a byte, as one number."""


class Points(NamedTuple):
    """Points on a device, as few bytes.

    Attributes:
        table: The eight signs of each value of a byte.
        packed: The bits of each distinct direction, (directions, bytes).
        direction_of_slot: Each slot's row of `packed`.
        steps: Each slot's sign * epsilon, (slots, 1).
    """

    table: torch.Tensor
    packed: torch.Tensor
    direction_of_slot: torch.Tensor
    steps: torch.Tensor


class Slots:
    """The points at which a pass evaluates the loss.

    Attributes:
        count: Number of slots. The rows of the pass are divided into as many equal parts, in order.
        applied_to: Parameters that have perturbed values at the moment.
    """

    def __init__(self, directions: Directions) -> None:
        self._directions = directions
        self._dtype = directions.layout.main_dtype
        self.count = 0
        self.rows = 0
        self.applied_to: set[nn.Parameter] = set()
        self.free()

    def reserved(self) -> AbstractContextManager[None]:
        """Return a context in which the calling pass has slots of its own, if passes take turns (`shards.turns`)."""
        if not is_taking_turns():
            return nullcontext()
        return own_attributes([(self, name, value) for name, value in vars(Slots(self._directions)).items()])

    def upload(self, points: Sequence[Point], epsilon: float, device: torch.device) -> Points:
        """Return the record of some points for `write`."""
        addresses = list(dict.fromkeys(address for address, _ in points))
        parts = [
            torch.from_numpy(_SIGNS_OF_BYTE),
            torch.from_numpy(self._directions.read(addresses, 0, self._directions.layout.total_bytes)),
            torch.tensor([addresses.index(address) for address, _ in points], device="cpu"),
            torch.tensor([[sign * epsilon] for _, sign in points], device="cpu").to(self._dtype),
        ]
        return Points(*upload_all(parts, device))

    def write(self, points: Points, rows: int) -> None:
        """Fill one slot for each point. `rows`, the number of rows in the forward, is a multiple of their number."""
        self.count = len(points.steps)
        self.rows = rows
        self._steps = points.steps
        of_slots = points.packed.index_select(0, points.direction_of_slot)
        self._signs = points.table.index_select(0, of_slots.int().view(-1)).view(torch.int8).view(self.count, -1)

    def free(self) -> None:
        """Free the tensors of all slots."""
        self._steps = torch.empty(0)
        self._signs = torch.empty(0)

    def factors(self, spec: ParamSpec) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the factors a (count, rows) and b (count, cols) of the perturbation sign * epsilon * z = a b^T.

        A matrix with a single row or column is not factored in the layout. One of its factors then has all the signs,
        and the other has a single entry.
        """
        if not spec.factored:
            signs = self._factor(spec.offset, spec.cols)
            return (signs * self._steps, torch.ones_like(self._steps)) if spec.shape[-1] == 1 else (self._steps, signs)
        left = self._factor(spec.offset, spec.rows)
        return left * self._steps, self._factor(spec.offset + spec.row_bytes, spec.cols)

    def vectors(self, vector: torch.Tensor, spec: ParamSpec | None) -> torch.Tensor:
        """Return a vector parameter plus each slot's perturbation, float32 (count, n).

        If `spec` is None, the vector is not trained: return it unperturbed, (1, n).
        """
        exact = vector.detach().float().view(1, -1)
        if spec is None:
            return exact
        return exact + self._factor(spec.offset, spec.cols) * self._steps

    def _factor(self, offset: int, length: int) -> torch.Tensor:
        """Return the signs of a factor (a or b) at a byte offset in a direction, int8 (count, length)."""
        return self._signs.narrow(1, 8 * offset, length)

    @contextmanager
    def applied(
        self, parameters: Mapping[nn.Parameter, ParamSpec | None], dtype: torch.dtype | None = None
    ) -> Iterator[None]:
        """Within the context, replace parameters with perturbed copies. There must be only one slot.

        Args:
            parameters: The spec of each parameter, or None for a frozen one, which is only cast.
            dtype: The dtype of the copies. Default: each parameter's own.
        """
        others = {}
        for parameter, spec in parameters.items():
            values = parameter.detach() if spec is None else self._copy(parameter, spec)
            others[parameter] = values.to(dtype or parameter.dtype)

        def swap() -> None:
            for parameter, values in others.items():
                others[parameter] = parameter.detach()
                parameter.data = values

        self.applied_to.update(parameters)
        try:
            with own_state(swap):
                yield
        finally:
            self.applied_to.difference_update(parameters)

    def _copy(self, parameter: torch.Tensor, spec: ParamSpec) -> torch.Tensor:
        """Return a perturbed copy of a parameter, float32."""
        if self.count > 1:
            raise RowsUnclear(f"{spec.name} can have one value at a time")
        exact = parameter.detach().float()
        if not spec.factored:
            return self.vectors(exact, spec).view(spec.shape)
        a, b = (factor.float() for factor in self.factors(spec))
        return torch.addcmul(exact.view(spec.rows, spec.cols), a.t(), b).view(spec.shape)
