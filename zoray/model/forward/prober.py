"""Computes SPSA's losses at perturbed weights. A loss depends only on the weights and the batch.

A *point* is the weights theta + sign * epsilon * z for one direction z. A *cost* is what the objective minimizes for a
row: its loss, or its negative reward.

Usually `Prober.losses` concatenates the batches of all points of a pass, and runs one forward in which each row is at
its own point (`_joined_costs`). So 8 directions with 2 signs and 4 examples each are one forward of 64 rows. The other
paths serve models that cannot do that, and batches that exceed the memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from zoray.errors import ModelError
from zoray.model.forward.batch import (
    Batch,
    announce,
    batch_device,
    by_host,
    count_rows,
    if_it_fits,
    in_halves,
    join_batches,
    keep_up,
    split_batch,
)
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.objective import Objective
from zoray.model.forward.perturbed_model import PerturbedModel
from zoray.model.forward.prefix_tree import tree_if_it_pays
from zoray.model.forward.rows import Forward, RowsUnclear, deduplicating_forwards
from zoray.model.forward.slots import Point
from zoray.shards.base import is_partitioned
from zoray.shards.sweeps import Sweeps
from zoray.spsa.methods.probes import MeanLoss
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
        shares_prefixes: Whether the rows of one point run as a tree where that pays (`forward.prefix_tree`).
    """

    shares_prefixes = False

    def __init__(self, model: PerturbedModel, losses: Losses) -> None:
        self.model = model
        self.run = losses
        self.objective = Objective()
        self.memory = Sweeps()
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
        with torch.no_grad(), self.model.perturbed([point], epsilon, count_rows(batch), batch_device(batch)):
            self.objective.idle(self.model.model, batch, partial(self.run, batch))

    def _costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        """Return the costs at each point. If memory runs out, split the work."""
        costs = if_it_fits(batches, lambda: self._whole_costs(points, batches, epsilon))
        if costs is not None:
            return costs
        # When generating, halve the points before splitting batches: a decoding step takes about as long for few rows
        # as for many, so small batches would be slow.
        half = 2 * (len(points) // 4)
        if not (half and self.objective.generates) or getattr(batches[0], "max_tokens", None):
            return self._split_costs(points, batches, epsilon)
        self.model.slots.free()
        first = self._costs(points[:half], batches[:half], epsilon)
        return first + self._costs(points[half:], batches[half:], epsilon)

    def _split_costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        """Run each point in forwards of its own, on parts of its batch.

        Points that share a batch split it at the same rows, so that their losses have similar rounding errors.
        """

        def costs(places: list[int], part: Batch) -> list[RowLosses]:
            return [self._cost(points[place], part, epsilon) for place in places]

        self.model.slots.free()
        joined = {}
        for batch in {id(batch): batch for batch in batches}.values():
            places = [place for place, other in enumerate(batches) if other is batch]
            for place, *parts in zip(places, *in_halves(batch, partial(costs, places)), strict=True):
                joined[place] = _joined(parts)
        return [joined[place] for place in range(len(points))]

    def _cost(self, point: Point, batch: Batch, epsilon: float) -> RowLosses:
        announce(batch)
        (losses,) = self.forward([point], batch, [count_rows(batch)], epsilon)
        return self._minimized(losses, batch)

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

    def forward(
        self,
        points: Sequence[Point],
        batch: Batch,
        sizes: Sequence[int],
        epsilon: float,
        run: Losses | None = None,
    ) -> list[RowLosses]:
        """Return the losses of a batch's rows, from one forward.

        Args:
            sizes: Number of rows at each point. With [2, 3], rows 0 and 1 are at the first point.
            run: What runs the model in place of the prober's own loss.
        """
        uneven = len(set(sizes)) > 1
        if uneven:
            points = [point for point, size in zip(points, sizes, strict=True) for _ in range(size)]
        with (
            torch.no_grad(),
            self.model.perturbed(points, epsilon, sum(sizes), batch_device(batch)),
        ):
            losses = self.objective.forward(self.model.model, batch, partial(run or self.run, batch))
        if uneven:  # this number of slots is rarely needed again
            self.model.slots.free()
        return losses.split(sizes)

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the losses at the unperturbed weights, with the objective's other metrics, such as accuracy."""
        tree = tree_if_it_pays(self.run, batch) if self.shares_prefixes else None
        with torch.no_grad(), replaced_forwards(self.model.products(batch_device(batch))):
            return self.objective.evaluate(self.model.model, batch, partial(tree or self.run, batch))

    def joined_losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the same as `losses`, but always from one forward, without a fallback."""
        return mean_losses(self.objective.compared(self._joined_costs(points, batches, epsilon), batches))

    def _joined_costs(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[RowLosses]:
        announce(batches[0])
        sizes = [count_rows(batch) for batch in batches]
        batch = by_host(partial(join_batches, padding=self._padding), batches)
        tree = None
        if self.shares_prefixes and all(other is batches[0] for other in batches):
            tree = tree_if_it_pays(self.run, batches[0], copies=len(batches))
        with replaced_forwards(self._shared_forwards(batches, [1] * len(sizes) if tree else sizes)):
            losses = self.forward(points, batch, sizes, epsilon, run=tree)
        return list(map(self._minimized, losses, split_batch(batch, sizes)))

    def _shared_forwards(self, batches: Sequence[Batch], sizes: Sequence[int]) -> dict[torch.nn.Module, Forward]:
        """Return replacement forwards with which the frozen lower blocks compute each distinct batch only once."""
        if not self.shared_blocks:
            return {}
        starts: dict[int, int] = {}
        sources: list[int] = []
        for batch, size in zip(batches, sizes, strict=True):
            start = starts.setdefault(id(batch), len(sources))
            sources += range(start, start + size)
        (on_device,) = upload_all([torch.tensor(sources, device="cpu")], batch_device(batches[0]))
        return deduplicating_forwards(self.shared_blocks, on_device)


def mean_losses(costs: Sequence[RowLosses]) -> list[MeanLoss]:
    """Return each point's mean cost, with a sample of its sampling noise (`RowLosses.noise`)."""
    # The device computes the means, since the CPU may add in another order.
    values = fetch([part for cost in costs for part in (cost.sums.sum() / cost.counts.sum(), cost.sums, cost.counts)])
    of_points = zip(values[::3], values[1::3], values[2::3], strict=True)
    return [MeanLoss(float(mean), RowLosses(sums, counts).noise()) for mean, sums, counts in of_points]


def _joined(parts: Sequence[RowLosses]) -> RowLosses:
    outputs = [part.outputs for part in parts if part.outputs is not None]
    sums = torch.cat([part.sums for part in parts])
    return RowLosses(sums, torch.cat([part.counts for part in parts]), outputs=torch.cat(outputs) if outputs else None)
