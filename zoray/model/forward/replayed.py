"""The one way in which a batch becomes a replay: SPSA's passes, backward passes, evaluations and references.

The host lays the batch out. All that follows on the device is one function of that record and of the rows' answers,
whose shapes are those of a bucket. So one CUDA graph can hold the model, the objective, the loss and its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from dataclasses import fields
from functools import partial
from typing import Any

import torch

from zoray.model.forward.batch import Batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import Layout, ModelLoss, as_wide_as
from zoray.model.forward.objective import Losses, Objective
from zoray.system.graphs import Graphs

type Work[T] = Callable[..., T]
"""A function of a `Losses` that runs the model, of the batch's `Objective.answers`, and of further arguments."""


def replayed[T](
    graphs: Graphs,
    name: Hashable,
    run: Callable[[Batch], RowLosses],
    objective: Objective,
    batch: Batch,
    work: Work[T],
    *arguments: Any,
) -> T:
    """Return the result of some work on a batch, from a replay if that is possible.

    Args:
        name, arguments: As for `Graphs.run`.
        run: The way to run the model.
    """
    if not isinstance(run, ModelLoss):  # a loss of the user's own
        return work(partial(run, batch), batch, *arguments)

    def on_device(layout: Layout, answers: Batch, *arguments: Any) -> T:
        return work(partial(run.losses, layout, answers), answers, *arguments)

    layout = run.prepare(batch)
    if not (layout.is_fixed and graphs.is_on):
        graphs.note_eager_work()
        return on_device(layout, batch, *arguments)
    return graphs.run(name, on_device, layout, objective.answers(batch), *arguments)


@torch.no_grad()
def losses_within(
    context: Callable[..., AbstractContextManager[None]],
    graphs: Graphs,
    name: Hashable,
    run: Callable[[Batch], RowLosses],
    batch: Batch,
    *arguments: Any,
    minimized_by: Objective | None = None,
) -> RowLosses:
    """Return `run(batch)`, for which the model runs within `context(*arguments)`. A replay does not enter that.

    Args:
        minimized_by: An objective that `is_by_example`, whose costs it returns in place of the rows' losses.
    """

    def work(forward: Losses, answers: Batch, *arguments: Any) -> list[Any]:
        with context(*arguments):
            losses = forward()
        if minimized_by is not None:
            costs = minimized_by.minimized(losses, answers)
            losses = RowLosses(costs.sums, costs.counts)
        return [getattr(losses, field.name) for field in fields(RowLosses)]

    parts = replayed(graphs, (name, minimized_by), run, minimized_by or Objective(), batch, work, *arguments)
    return as_wide_as(batch, RowLosses(*parts)) if isinstance(run, ModelLoss) else RowLosses(*parts)
