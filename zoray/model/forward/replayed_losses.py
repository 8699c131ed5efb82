"""Forwards without gradients, as replays where that is possible: SPSA's passes, evaluations and references."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from typing import Any

import torch

from zoray.model.forward.batch import Batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import Inputs, ModelLoss
from zoray.system.graphs import Graphs, Outputs


@torch.no_grad()
def losses_within(
    context: Callable[..., AbstractContextManager[None]],
    graphs: Graphs,
    name: Hashable,
    run: Callable[[Batch], RowLosses],
    batch: Batch,
    *arguments: Any,
) -> RowLosses:
    """Return `run(batch)`, for which the model runs within `context(*arguments)`. A replay does not enter that.

    Args:
        name, arguments: As for `Graphs.run`.
    """
    if not isinstance(run, ModelLoss):  # a loss of the user's own
        with context(*arguments):
            return run(batch)

    def eagerly(inputs: Inputs, *arguments: Any) -> Outputs:
        with context(*arguments):
            return Outputs(run.compute(inputs))

    return run(batch, lambda inputs: graphs.run(name if inputs.is_fixed else None, eagerly, inputs, *arguments).values)
