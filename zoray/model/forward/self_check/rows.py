"""Whether each row of a forward can have a direction and a sign of its own."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.errors import reason
from zoray.model.forward.batch import Batch, batch_device, count_rows, has_rows, join_batches, resize_batch
from zoray.model.forward.layers import LinearLayer
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.perturbed_model import PerturbedModel
from zoray.model.forward.prober import Prober
from zoray.model.forward.rows import FEW, MORE, Call, RowsUnclear, find_rows, recorded_calls
from zoray.model.forward.self_check.questions import Question, on_all_shards
from zoray.model.forward.self_check.trials import EPSILON, POINTS, is_hardware_error, rounding_limit, tolerance
from zoray.model.forward.slots import Point
from zoray.shards.turns import own_hook

_LAYER_TOLERANCE = 2.0**-6
"""Relative error of one layer's output: two roundings to bfloat16."""


def ask_by_row(prober: Prober, batch: Batch, compare: bool = True) -> Question[str | None]:
    """Tell the prober's layers where their inputs have the rows. Return what rules out a shared forward, or None.

    Args:
        compare: Whether to also compare the losses of a shared forward with those of separate ones.
    """
    if prober.model.shared_by_rows:
        return prober.model.shared_by_rows
    try:
        few, more = yield [partial(_calls_of_layers, prober, resize_batch(batch, count)) for count in (FEW, MORE)]
        rows = find_rows(prober.memory.with_others(few), prober.memory.with_others(more))
        for layer in prober.model.layers.values():
            layer.rows = rows.get(layer.name, ())
        if compare:
            # Two numbers of rows, since one may happen to be that of heads or positions.
            return (yield from _compare(prober, [resize_batch(batch, count) for count in (FEW, MORE)]))
    except RowsUnclear as fault:
        return fault.what
    except Exception as error:  # whatever a model or a loss may do with another number of rows
        if is_hardware_error(error):
            raise
        return f"the model refuses another number of rows ({reason(error)})"
    return None


def _calls_of_layers(prober: Prober, batch: Batch) -> list[Call]:
    with recorded_calls({module: layer.name for module, layer in prober.model.layers.items()}) as calls:
        _own_forward(prober, POINTS[0], batch)
    return calls


def _compare(prober: Prober, batches: list[Batch]) -> Question[str | None]:
    """Run each batch at all points in one forward, and at each point in a forward of its own.

    Args:
        batches: The first rows of one batch, and last that batch. Only it needs the separate forwards.
    """
    forwards: list[Callable[[], Any]] = [partial(_own_forward, prober, point, batches[-1]) for point in POINTS]
    for batch in batches:
        # Other inputs come last: with copies of one batch alone, a mean over all rows would be that of the batch.
        copies = [batch] * len(POINTS) + [_with_inputs_of_first_row(batch)]
        forwards.append(partial(_shared_forward, prober, [*POINTS, POINTS[-1]], copies))
    results = iter((yield forwards))
    alone = [next(results) for _ in POINTS]
    doubtful = []
    for batch in batches:
        together = next(results)[:-1]
        rows = count_rows(batch)
        sums = torch.stack([losses.sums[:rows] for losses in alone])
        if fault := _disagreement(prober, together, sums):
            targets = alone[0].counts[:rows].clamp(min=1).to(together.device)
            may_be_rounding = (together - sums).abs() / targets <= rounding_limit(prober.model.model, sums / targets)
            if not on_all_shards(prober.memory, may_be_rounding.all()):
                return fault
            doubtful.append((batch, together))
    return (yield from _compare_equal_shapes(prober, doubtful)) if doubtful else None


def _own_forward(prober: Prober, point: Point, batch: Batch) -> RowLosses:
    (losses,) = prober.forward([point], batch, [count_rows(batch)], EPSILON)
    return RowLosses(losses.sums, losses.counts)  # without the logits


def _compare_equal_shapes(prober: Prober, doubtful: list[tuple[Batch, torch.Tensor]]) -> Question[str | None]:
    """Check that the loss of a row depends neither on the points nor on the inputs of the other rows.

    All these forwards have one shape, so rounding cannot upset the comparison.

    Args:
        doubtful: Batches, each with its losses (points, rows) in a shared forward.
    """
    forwards: list[Callable[[], Any]] = []
    for batch, _ in doubtful:
        other = _with_inputs_of_first_row(batch)
        for place, point in enumerate(POINTS):
            batches = [batch if index == place else other for index in range(len(POINTS) + 1)]
            forwards.append(partial(_shared_forward, prober, [point] * len(batches), batches))
        forwards.append(partial(_compare_layers, prober, batch))
    results = iter((yield forwards))
    for _, together in doubtful:
        expected = torch.stack([next(results)[place] for place in range(len(POINTS))])
        faults_of_layers = filter(None, prober.memory.from_all(next(results)))
        if fault := _disagreement(prober, together, expected) or next(faults_of_layers, None):
            return fault
    return None


def _compare_layers(prober: Prober, batch: Batch) -> str | None:
    """Run norms and embeddings with one slot and with several on the same inputs, because their code differs."""
    single = PerturbedModel(prober.model.model, prober.model.directions)
    single.slots.write(single.slots.upload(POINTS[:1], EPSILON, batch_device(batch)), count_rows(batch))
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
                hooks.enter_context(module.register_forward_hook(own_hook(compare), with_kwargs=True, prepend=True))
        _shared_forward(prober, POINTS[:1], [batch])
    return f"rows come out wrong together in {wrong[0]}" if wrong else None


def _shared_forward(prober: Prober, points: list[Point], batches: list[Batch]) -> torch.Tensor:
    """Return the summed losses (batches, rows) of one forward with a slot for each row; each batch is at its point."""
    of_rows = [point for point in points for _ in range(count_rows(batches[0]))]
    losses: list[RowLosses] = prober.forward(of_rows, join_batches(batches), [1] * len(of_rows), EPSILON)
    return torch.cat([row.sums for row in losses]).view(len(batches), -1)


def _disagreement(prober: Prober, actual: torch.Tensor, expected: torch.Tensor) -> str | None:
    """Compare losses (points, rows). The first two points are the two signs of one direction."""
    own_error = float((actual - expected).abs().max())
    own_effect = float((expected[0] - expected[1]).abs().max())
    for error, effect in prober.memory.from_all((own_error, own_effect)):
        if not error < tolerance(prober.model.model) * effect:
            return f"rows come out wrong together (error {error:.2g}, effect of the perturbation {effect:.2g})"
    return None


def _with_inputs_of_first_row(batch: Batch) -> Batch:
    """Give all rows the inputs of the first. Labels and masks stay, because they choose shapes and kernels."""
    rows = count_rows(batch)
    inputs = {
        name: tensor[:1].expand_as(tensor)
        for name, tensor in batch.items()
        if has_rows(tensor, rows) and name != "labels" and not name.endswith("mask")
    }
    return {**batch, **inputs}
