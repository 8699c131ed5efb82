"""Whether each row of a forward can have a direction and a sign of its own."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray._core.forward.batch import Batch, batch_device, count_rows, has_rows, join_batches, resize_batch
from zoray._core.forward.layers import LinearLayer
from zoray._core.forward.loss import RowLosses
from zoray._core.forward.perturbed_model import PerturbedModel
from zoray._core.forward.prober import Prober
from zoray._core.forward.rows import FEW, MORE, RowsUnclear, find_rows, recorded_calls
from zoray._core.forward.self_check.trials import EPSILON, POINTS, is_hardware_error, rounding_limit, tolerance
from zoray._core.forward.slots import Point
from zoray.errors import reason

_LAYER_TOLERANCE = 2.0**-6
"""Relative error of one layer's output: two roundings to bfloat16."""


def why_not_by_row(prober: Prober, batch: Batch, compare: bool = True) -> str | None:
    """Tell the prober's layers where their inputs have the rows. Return what rules out a shared forward, or None.

    Args:
        compare: Whether to also compare the losses of a shared forward with those of separate ones.
    """
    if prober.model.shared_by_rows:
        return prober.model.shared_by_rows
    try:
        _locate_rows(prober, batch)
        if compare:
            # Two numbers of rows, since one may happen to be that of heads or positions.
            return _compare(prober, resize_batch(batch, FEW)) or _compare(prober, resize_batch(batch, MORE))
    except RowsUnclear as fault:
        return fault.what
    except Exception as error:  # whatever a model or a loss may do with another number of rows
        if is_hardware_error(error):
            raise
        return f"the model refuses another number of rows ({reason(error)})"
    return None


def _locate_rows(prober: Prober, batch: Batch) -> None:
    layers = prober.model.layers
    calls = []
    for count in (FEW, MORE):
        with recorded_calls({module: layer.name for module, layer in layers.items()}) as recorded:
            prober.forward(POINTS[:1], resize_batch(batch, count), [count], EPSILON)
        calls.append(recorded)
    rows = find_rows(calls[0], calls[1])
    for layer in layers.values():
        layer.rows = rows.get(layer.name, ())


def _compare(prober: Prober, batch: Batch) -> str | None:
    """Run the batch at all points in one forward, and at each point in a forward of its own."""
    model = prober.model.model
    # Other inputs come last: with copies of one batch alone, a mean over all rows would be that of the batch.
    batches = [batch] * len(POINTS) + [_with_inputs_of_first_row(batch)]
    together = _shared_forward(prober, [*POINTS, POINTS[-1]], batches)[:-1]
    # Shards divide only these forwards, which `_locate_rows` has seen work: one that fails leaves the others waiting.
    alone = prober.memory.divide([partial(_own_forward, prober, point, batch) for point in POINTS])
    sums = torch.stack([losses.sums for losses in alone]).to(together.device)
    fault = _disagreement(model, together, sums)
    if fault is None:
        return None
    # These forwards have different shapes. If rounding may be the cause, comparisons that it cannot upset decide.
    targets = alone[0].counts.clamp(min=1).to(together.device)
    if not ((together - sums).abs() / targets <= rounding_limit(model, sums / targets)).all():
        return fault
    return _compare_equal_shapes(prober, batch, together) or _compare_layers(prober, batch)


def _own_forward(prober: Prober, point: Point, batch: Batch) -> RowLosses:
    (losses,) = prober.forward([point], batch, [count_rows(batch)], EPSILON)
    return RowLosses(losses.sums.cpu(), losses.counts.cpu())


def _compare_equal_shapes(prober: Prober, batch: Batch, together: torch.Tensor) -> str | None:
    """Check that the loss of a row depends neither on the points nor on the inputs of the other rows."""
    other = _with_inputs_of_first_row(batch)
    forwards = []
    for place, point in enumerate(POINTS):
        batches = [batch if index == place else other for index in range(len(POINTS) + 1)]
        forwards.append(partial(_shared_forward, prober, [point] * len(batches), batches))
    expected = [sums[place] for place, sums in enumerate(prober.memory.sweep(forwards))]
    return _disagreement(prober.model.model, together, torch.stack(expected))


def _compare_layers(prober: Prober, batch: Batch) -> str | None:
    """Run norms and embeddings with one slot and with several on the same inputs, because their code differs."""
    single = PerturbedModel(prober.model.model, prober.model.directions)
    single.slots.write(POINTS[:1], EPSILON, count_rows(batch), batch_device(batch))
    wrong: list[str] = []

    def compare(module: nn.Module, args: Any, kwargs: Any, output: torch.Tensor) -> None:
        layer = single.layers[module]
        expected = layer(*args, **kwargs).float().expand_as(output)
        if not (output - expected).norm() <= _LAYER_TOLERANCE * expected.norm():
            wrong.append(layer.name)

    with ExitStack() as hooks:
        for module, layer in single.layers.items():
            if not isinstance(layer, LinearLayer):
                # Before the hook of a weight store, which takes the module's weights away.
                hooks.enter_context(module.register_forward_hook(compare, with_kwargs=True, prepend=True))
        _shared_forward(prober, POINTS[:1], [batch])
    return f"rows come out wrong together in {wrong[0]}" if wrong else None


def _shared_forward(prober: Prober, points: list[Point], batches: list[Batch]) -> torch.Tensor:
    """Return the summed losses (batches, rows) of one forward with a slot for each row; each batch is at its point."""
    of_rows = [point for point in points for _ in range(count_rows(batches[0]))]
    losses: list[RowLosses] = prober.forward(of_rows, join_batches(batches), [1] * len(of_rows), EPSILON)
    return torch.cat([row.sums for row in losses]).view(len(batches), -1)


def _disagreement(model: nn.Module, actual: torch.Tensor, expected: torch.Tensor) -> str | None:
    """Compare losses (points, rows). The first two points are the two signs of one direction."""
    error = float((actual - expected).abs().max())
    effect = float((expected[0] - expected[1]).abs().max())
    if error < tolerance(model) * effect:
        return None
    return f"rows come out wrong together (error {error:.2g}, effect of the perturbation {effect:.2g})"


def _with_inputs_of_first_row(batch: Batch) -> Batch:
    """Give all rows the inputs of the first. Labels and masks stay, because they choose shapes and kernels."""
    rows = count_rows(batch)
    inputs = {
        name: tensor[:1].expand_as(tensor)
        for name, tensor in batch.items()
        if has_rows(tensor, rows) and name != "labels" and not name.endswith("mask")
    }
    return {**batch, **inputs}
