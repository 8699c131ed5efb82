"""The self-check: finds the fastest correct way to run a model, by trials on the run's first batch.

Some things cannot be read off a model's code, so each is tried:

| question | module |
|---|---|
| How does it compute its loss, and does it change the logits after its head? | `loss` |
| Which modules use the parameters of others? | `indirect_uses` |
| Does it keep the rows of a batch apart, so that all directions can share a forward? | `rows` |
| Can its frozen blocks run once for both signs? | `frozen_blocks` |
| Does compiled code give the same losses? | `compiler` |
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

from zoray.directions.random_signs import Directions
from zoray.forward.batch import Batch, count_rows
from zoray.forward.loss import LossFunction
from zoray.forward.model_loss import ModelLoss
from zoray.forward.objective import Objective
from zoray.forward.perturbed_model import PerturbedModel
from zoray.forward.prober import Losses, Prober
from zoray.forward.self_check.compiler import compile_if_correct, worth_compiling
from zoray.forward.self_check.frozen_blocks import shareable_blocks
from zoray.forward.self_check.indirect_uses import find_indirect_uses
from zoray.forward.self_check.loss import find_loss
from zoray.forward.self_check.rows import why_not_by_row
from zoray.forward.self_check.trials import EPSILON, POINTS


@dataclass(frozen=True, slots=True)
class SelfCheck:
    """How a replica runs its model. The ledger's header records it, without the reasons.

    Attributes:
        by_row: says whether each row of a pass has a direction and a sign of its own.
        chunked: says whether the head runs for labeled tokens only, a slice of the vocabulary at a time.
        shifted: says whether the logits at t are compared with the label at t + 1.
        reasons: says why a pass needs a forward for each direction and sign, for the user.
    """

    by_row: bool
    chunked: bool
    shifted: bool = False
    reasons: tuple[str, ...] = ()


def run_self_check(
    model: nn.Module,
    directions: Directions,
    batch: Batch,
    loss: LossFunction | None,
    objective: Objective,
    compiled: bool = False,
    by_row: bool | None = None,
) -> tuple[Prober, SelfCheck]:
    """Find the fastest correct way to run a model.

    Args:
        batch: is the run's first batch.
        loss: is the user's loss, or None for that of the batch's labels.
        compiled: compiles passes on GPUs (see `Replica.run_self_check`).
        by_row: is what the run has recorded. It takes the place of comparing losses, whose last bits depend on the
            device.

    Raises:
        ModelError: the model reports a loss that is none that Zoray knows.
    """
    losses = _losses(model, batch, loss, objective)
    # The trials compare losses, so the run's objective is set after them.
    with torch.no_grad():
        watched = Prober(PerturbedModel(model, directions), losses)
        indirect = find_indirect_uses(
            watched.model, lambda: watched.forward(POINTS[:1], batch, [count_rows(batch)], EPSILON)
        )
        prober = Prober(PerturbedModel(model, directions, indirect), losses)
        obstacle = "the run began so" if by_row is False else why_not_by_row(prober, batch, compare=by_row is None)
    prober.by_row = obstacle is None
    prober.can_pad = loss is None and "attention_mask" in batch
    # Shortcuts are for Zoray's own loss. Generation looks at the signature of the forward, which compiling hides.
    has_shortcuts = prober.by_row and loss is None and not objective.generates
    if has_shortcuts:
        prober.shared_blocks = shareable_blocks(prober, batch)
    prober.objective = objective
    if objective.score is not None and objective.score.function is not None:
        prober.evaluate(batch)  # a function that does not fit the task fails here, and not in the middle of a step
    prober.model.slots.free()
    if has_shortcuts and compiled and worth_compiling(model, batch):
        prober.before_passes = partial(compile_if_correct, prober, batch)
    return prober, SelfCheck(
        by_row=prober.by_row,
        chunked=isinstance(losses, ModelLoss) and losses.head is not None,
        shifted=isinstance(losses, ModelLoss) and losses.shifted,
        reasons=() if obstacle is None else (f"a pass takes a forward for each direction and sign: {obstacle}",),
    )


def evaluator(
    model: nn.Module, directions: Directions, batch: Batch, loss: LossFunction | None, objective: Objective
) -> Prober:
    """Return a prober for evaluations only. It needs the model's loss and no other trial, so it is ready sooner."""
    losses = _losses(model, batch, loss, objective)
    prober = Prober(PerturbedModel(model, directions), losses)
    prober.objective = objective
    return prober


def _losses(model: nn.Module, batch: Batch, loss: LossFunction | None, objective: Objective) -> Losses:
    if loss is not None:
        return partial(loss, model)
    with torch.no_grad():
        return find_loss(model, batch, objective.needs_logits)
