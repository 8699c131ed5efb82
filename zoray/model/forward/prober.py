"""Computes SPSA's losses at perturbed weights. A loss depends only on the weights and the batch.

A *point* is the weights theta + sign * epsilon * z for one direction z. A *cost* is what the objective minimizes for a
row: its loss, or its negative reward.

Usually `Prober.losses` concatenates the batches of all points of a pass, and runs one forward in which each row is at
its own point (`_joined_costs`). So 8 directions with 2 signs and 4 examples each are one forward of 64 rows. The other
paths serve models that cannot do that, and batches that exceed the memory. On a GPU, that forward is one replay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial
from itertools import chain

import torch

from zoray.errors import ModelError
from zoray.model.forward.batch import (
    Batch,
    announce,
    batch_device,
    by_host,
    count_examples,
    count_rows,
    if_it_fits,
    in_halves,
    join_batches,
    keep_up,
    split_batch,
)
from zoray.model.forward.kernels import Kernels
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.objective import Objective
from zoray.model.forward.packing import PackedLoss, can_pack
from zoray.model.forward.perturbed_model import PerturbedModel
from zoray.model.forward.replayed import losses_within
from zoray.model.forward.rows import RowsUnclear, selecting_forwards
from zoray.model.forward.slots import Point, Points
from zoray.shards.base import is_partitioned
from zoray.shards.sweeps import Sweeps
from zoray.spsa.methods.probes import MeanLoss
from zoray.system.graphs import Graphs
from zoray.system.transfers import fetch, upload_all

Losses = Callable[[Batch], RowLosses]
"""A function that runs the model on a batch."""


class Prober:
    """Runs a model's forwards at points near its weights.

    Attributes:
        by_row: Whether each row can be at its own point, so that all points run in one forward.
        can_pad: Whether rows can be padded to one width. It is False with a user's own loss, or without attention mask.
        shared_blocks: Frozen blocks below the first trained layer. They run once for all points that share a batch.
        memory: The weight store. The self-check runs its trials through its `sweep`.
        shares_prefixes: Whether rows that all points share are packed, as a tree where that pays (`packed_rows`).
        kernels, graphs: What the replica uses on a GPU.
    """

    shares_prefixes = False

    def __init__(self, model: PerturbedModel, losses: Losses) -> None:
        self.model = model
        self.run = losses
        self.objective = Objective()
        self.memory = Sweeps()
        self.kernels = Kernels()
        self.graphs = Graphs()
        self.by_row = False
        self.can_pad = True
        self.shared_blocks: list[torch.nn.Module] = []
        settings = getattr(model.model, "config", None)
        self._padding = getattr(settings, "pad_token_id", None) or 0

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the mean cost at each point, on that point's batch.

        If the batches cannot share a forward, each gets its own. That fallback is not remembered: it changes the last
        bits, and a loss must not depend on which passes the replica has run before.
        """
        costs = self._costs(points, batches, epsilon)
        keep_up(batches[0], partial(self._idle, points[0], epsilon))
        return mean_losses(self.objective.compared(costs, batches))

    def _idle(self, point: Point, epsilon: float, batch: Batch) -> None:
        """Run a forward only because other shards gather weights from this one."""
        points = self.model.slots.upload([point], epsilon, batch_device(batch))
        with self._perturbed(points, count_rows(batch), []):
            self.objective.idle(self.model.model, batch, partial(self.run, batch))

    def _costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        """Return the costs at each point. If memory runs out, split the work."""
        costs = if_it_fits(batches, lambda: self._whole_costs(points, batches, epsilon))
        if costs is not None:
            return costs
        # When generating, halve the points before splitting batches: a decoding step takes about as long for few rows
        # as for many, so small batches would be slow.
        is_sampled = self.objective.generates and not getattr(batches[0], "max_tokens", None)
        half = _between_groups(batches) or (2 * (len(points) // 4) if is_sampled else 0)
        if not half:
            return self._split_costs(points, batches, epsilon)
        self.model.slots.free()
        first = self._costs(points[:half], batches[:half], epsilon)
        return first + self._costs(points[half:], batches[half:], epsilon)

    def _split_costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        """Run each point in forwards of its own, on parts of its batch.

        Points that share a batch split it at the same rows, so that their losses have similar rounding errors.
        """

        def costs(places: list[int], part: Batch) -> list[RowLosses]:
            return [self._joined_costs([points[place]], [part], epsilon)[0] for place in places]

        self.model.slots.free()
        joined = {}
        for batch in {id(batch): batch for batch in batches}.values():
            places = [place for place, other in enumerate(batches) if other is batch]
            for place, *parts in zip(places, *in_halves(batch, partial(costs, places)), strict=True):
                joined[place] = _joined(parts)
        return [joined[place] for place in range(len(points))]

    def _minimized(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return each example's cost. Keep generated outputs, but drop logits, which may be large."""
        cost = self.objective.minimized(losses, batch)
        return RowLosses(cost.sums, cost.counts, outputs=cost.outputs if self.objective.generates else None)

    def _whole_costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        shapes = [{name: tensor.shape[1:] for name, tensor in batch.items()} for batch in batches]
        if self.by_row and len(points) > 1 and (self.can_pad or all(shape == shapes[0] for shape in shapes)):
            try:
                return self._joined_costs(points, batches, epsilon)
            except RowsUnclear as fault:
                if any(map(is_partitioned, self.model.specs)):
                    # The other processes of the replica wait for the rest of this forward.
                    what = f"A batch needs a forward for each sign, unlike the first one: {fault.what}."
                    advice = "use resident or streamed replicas"
                    raise ModelError(what, where="memory.kind", advice=advice) from fault
        return [self._joined_costs([point], [batch], epsilon)[0] for point, batch in zip(points, batches, strict=True)]

    def forward(self, points: Sequence[Point], batch: Batch, sizes: Sequence[int], epsilon: float) -> list[RowLosses]:
        """Return the losses of a batch's rows, from one forward.

        Args:
            sizes: Number of rows at each point. With [2, 3], rows 0 and 1 are at the first point.
        """
        return self._forward(self.run, points, batch, sizes, epsilon, []).split(sizes)

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the losses at the unperturbed weights, with the objective's other metrics, such as accuracy."""
        run = self._way(batch, self.shares_prefixes, 1)
        losses = partial(losses_within, self.kernels.running, self.graphs, (self, "evaluation"), run, batch)
        with torch.no_grad(), replaced_forwards(self.model.products(batch_device(batch))):
            return self.objective.evaluate(self.model.model, batch, losses)

    def joined_losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the same as `losses`, but always from one forward, without a fallback."""
        return mean_losses(self.objective.compared(self._joined_costs(points, batches, epsilon), batches))

    def _joined_costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        announce(batches[0])
        sizes = [count_rows(batch) for batch in batches]
        batch = by_host(partial(join_batches, padding=self._padding), batches)
        packs = self.shares_prefixes and all(other is batches[0] for other in batches)
        run = self._way(batches[0], packs, len(batches))
        shared = self._shared_rows(batches, [1] * len(sizes) if isinstance(run, PackedLoss) else sizes)
        if self.objective.is_by_example:  # then a few kernels serve all points, within the replay
            costs = self._forward(run, points, batch, sizes, epsilon, shared, self.objective)
            return costs.split(list(map(count_examples, batches)))
        losses = self._forward(run, points, batch, sizes, epsilon, shared)
        return list(map(self._minimized, losses.split(sizes), split_batch(batch, sizes)))

    def _way(self, batch: Batch, packs: bool, copies: int) -> Losses:
        """Return the function that runs the model on `copies` of a batch."""
        if not isinstance(self.run, ModelLoss):
            return self.run
        way = PackedLoss.of(self.run, None, copies) if packs and can_pack(self.run, batch) else copy(self.run)
        way.kernels = self.kernels.names
        return way

    def _forward(
        self,
        run: Losses,
        points: Sequence[Point],
        batch: Batch,
        sizes: Sequence[int],
        epsilon: float,
        shared: list[torch.Tensor],
        minimized_by: Objective | None = None,
    ) -> RowLosses:
        uneven = len(set(sizes)) > 1
        if uneven:
            points = [point for point, size in zip(points, sizes, strict=True) for _ in range(size)]
        arguments = self.model.slots.upload(points, epsilon, batch_device(batch)), sum(sizes), shared
        if self.objective.generates:
            with self._perturbed(*arguments):
                losses = self.objective.forward(self.model.model, batch, partial(run, batch))
        else:
            within = partial(losses_within, self._perturbed, self.graphs, (self, "pass"))
            losses = within(run, batch, *arguments, minimized_by=minimized_by)
        if uneven:  # there is a slot for each row
            self.model.slots.free()
        return losses

    @contextmanager
    def _perturbed(self, points: Points, rows: int, shared: list[torch.Tensor]) -> Iterator[None]:
        """Let the model run at some points. `shared` is what `_shared_rows` has returned."""
        forwards = selecting_forwards(self.shared_blocks, *shared) if shared else {}
        with torch.no_grad(), self.kernels.running(), replaced_forwards(forwards), self.model.perturbed(points, rows):
            yield

    def _shared_rows(self, batches: Sequence[Batch], sizes: Sequence[int]) -> list[torch.Tensor]:
        """Return the rows that the frozen lower blocks compute, and each row's source among them; or nothing."""
        starts: dict[int, int] = {}
        sources: list[int] = []
        for batch, size in zip(batches, sizes, strict=True):
            start = starts.setdefault(id(batch), len(sources))
            sources += range(start, start + size)
        if not self.shared_blocks or len(starts) == len(batches):
            return []
        rows = torch.unique(torch.tensor(sources, device="cpu"), return_inverse=True)
        return upload_all(rows, batch_device(batches[0]))


def _between_groups(batches: Sequence[Batch]) -> int:
    """Return the middle place at which the points get another batch, if more than two share the first. Or else 0."""
    borders = [place for place in range(1, len(batches)) if batches[place] is not batches[place - 1]]
    return borders[len(borders) // 2] if borders and borders[0] > 2 else 0


def mean_losses(costs: Sequence[RowLosses]) -> list[MeanLoss]:
    """Return each point's mean cost, with a sample of its sampling noise (`RowLosses.noise`)."""
    are_alike = len({len(cost.sums) for cost in costs}) == 1
    tables = []
    for group in [costs] if are_alike else [[cost] for cost in costs]:
        sums = torch.stack([cost.sums for cost in group])
        counts = torch.stack([cost.counts for cost in group])
        tables += [sums.sum(1) / counts.sum(1), sums, counts]  # the CPU may add in another order than the device
    values = fetch(tables)
    of_points = zip(*(chain(*values[first::3]) for first in range(3)), strict=True)
    return [MeanLoss(float(mean), RowLosses(sums, counts).noise()) for mean, sums, counts in of_points]


def _joined(parts: Sequence[RowLosses]) -> RowLosses:
    outputs = [part.outputs for part in parts if part.outputs is not None]
    sums = torch.cat([part.sums for part in parts])
    return RowLosses(sums, torch.cat([part.counts for part in parts]), outputs=torch.cat(outputs) if outputs else None)
