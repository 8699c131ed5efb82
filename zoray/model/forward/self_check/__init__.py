"""The self-check: finds the fastest correct way to run a model, by trials on the run's first batch.

Some things cannot be read off a model's code, so each is tried:

| question | trial |
|---|---|
| How does it compute its loss, and does it change the logits after its head? | `find_loss` |
| Can its forwards share a transfer of streamed or sharded weights? | `try_turns` |
| Which modules use the parameters of others? | `ask_indirect_uses` |
| Does it keep the rows of a batch apart, so that all directions can share a forward? | `ask_by_row` |
| Can its frozen blocks run once for both signs? | `ask_frozen_blocks` |
| Which of a GPU's kernels compute what its own operations do? | `kernels.confirm_kernels` |

The trials share their sweeps over the weights (`questions`). Those about rows and blocks take short rows.
A later replica only confirms the answers (`findings`).

Read `probers` first. This folder may import what `zoray.model.forward` may, and its neighbors there that do not import
it.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import nn

from zoray.model.forward.batch import Batch, shorten_rows
from zoray.model.forward.loss import LossFunction
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.objective import Objective
from zoray.model.forward.perturbed_model import IndirectUses, PerturbedModel
from zoray.model.forward.prober import Losses, Prober
from zoray.model.forward.self_check import trials
from zoray.model.forward.self_check.findings import Findings, Perturbing
from zoray.model.forward.self_check.frozen_blocks import ask_frozen_blocks
from zoray.model.forward.self_check.indirect_uses import ask_indirect_uses
from zoray.model.forward.self_check.loss import find_loss, find_loss_beside
from zoray.model.forward.self_check.questions import Question, answer
from zoray.model.forward.self_check.rows import ask_by_row
from zoray.model.forward.self_check.tree import ask_tree
from zoray.model.forward.self_check.turns import try_turns
from zoray.shards.sweeps import Sweeps
from zoray.spsa.directions import Directions
from zoray.system.progress import expect_forwards

_FORWARDS = 20
"""Usual number of forwards in all trials, for the lines of progress."""


@dataclass(frozen=True, slots=True)
class SelfCheck:
    """How a replica runs its model. The ledger's header records it, without the reasons.

    Attributes:
        by_row: Whether each row of a pass has a direction and a sign of its own.
        chunked: Whether the head runs for labeled tokens only, a slice of the vocabulary at a time.
        shifted: Whether the logits at t are compared with the label at t + 1.
        reasons: Why a pass needs a forward for each direction and sign, for the user.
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
    by_row: bool | None = None,
    memory: Sweeps | None = None,
) -> tuple[Prober, SelfCheck]:
    """Find the fastest correct way to run a model.

    Args:
        loss: The user's loss, or None for that of the batch's labels.
        by_row: What the run has recorded. It replaces a comparison of losses, whose last bits depend on the device.
        memory: The model's weight store, if it has one.

    Raises:
        ModelError: The model reports a loss that is none that Zoray knows.
    """
    memory = memory or Sweeps()
    findings = run_trials(model, directions, batch, loss, objective, by_row, memory)
    return follow_findings(model, directions, batch, loss, objective, findings)


def run_trials(
    model: nn.Module,
    directions: Directions,
    batch: Batch,
    loss: LossFunction | None,
    objective: Objective,
    by_row: bool | None,
    memory: Sweeps,
) -> Findings:
    """Answer all questions. The arguments are those of `run_self_check`."""
    expect_forwards(_FORWARDS)
    losses: Losses
    short = batch
    if loss is None:
        losses, (short,) = find_loss_beside(model, batch, objective.needs_logits, memory, _ask_short(model, batch))
    else:
        losses = partial(loss, model)
        try_turns(memory, losses, batch)

    answers: dict[str, Any] = {}

    def ask(indirect: IndirectUses | None) -> tuple[Prober, IndirectUses, str | None]:
        # The trials compare losses, so this prober does not have the run's objective.
        prober = Prober(PerturbedModel(model, directions, indirect), losses)
        prober.memory = memory
        questions: dict[str, Question[Any]] = {}
        if indirect is None:
            questions["indirect"] = ask_indirect_uses(prober, batch)
            if _may_take_shortcuts(loss, objective):
                questions["tree"] = ask_tree(losses, batch, memory)
        if by_row is not False:
            questions["obstacle"] = ask_by_row(prober, short, compare=by_row is None)
            if _may_take_shortcuts(loss, objective):
                questions["blocks"] = ask_frozen_blocks(prober, short)
        answers.update(zip(questions, answer(memory, *questions.values()), strict=True))
        obstacle = answers.get("obstacle", "the run began so")
        prober.shared_blocks = [] if obstacle else answers.get("blocks", [])
        return prober, indirect or answers["indirect"], obstacle

    prober, indirect, obstacle = ask(None)
    if indirect:  # which is rare, so the other questions have assumed that there are none
        prober, indirect, obstacle = ask(indirect)
    if objective.score is not None and objective.score.function is not None:
        prober.objective = objective
        prober.evaluate(batch)  # a function that does not fit the task fails here, and not in the middle of a step
    prober.model.slots.free()
    perturbing = Perturbing.of(prober, indirect, obstacle, short is not batch)
    return Findings.of(losses, memory, perturbing=perturbing, follows_trees=answers.get("tree", False))


def follow_findings(
    model: nn.Module,
    directions: Directions,
    batch: Batch,
    loss: LossFunction | None,
    objective: Objective,
    findings: Findings,
) -> tuple[Prober, SelfCheck]:
    """Return what `run_self_check` does, from the findings of this replica or of another. It runs no forward."""
    assert findings.perturbing is not None
    losses = findings.model_loss(model) if loss is None else partial(loss, model)
    prober = findings.perturbing.make_prober(model, directions, losses)
    prober.can_pad = loss is None and "attention_mask" in batch
    prober.objective = objective
    obstacle = findings.perturbing.obstacle
    reasons = () if obstacle is None else (f"a pass takes a forward for each direction and sign: {obstacle}",)
    return prober, SelfCheck(prober.by_row, findings.chunked, findings.shifted, reasons)


def _may_take_shortcuts(loss: LossFunction | None, objective: Objective) -> bool:
    """Return whether passes compute Zoray's loss."""
    return loss is None and not objective.generates


def _ask_short(model: nn.Module, batch: Batch) -> Question[Batch]:
    """Return the batch with short rows, or as it is if the model does not take them."""
    short = shorten_rows(batch, trials.SHORT_ROW)
    if short is batch:
        return batch
    try:
        yield [lambda: ModelLoss(model)(short).mean()]
    except Exception:  # a classifier may need its separators, and a model that pools needs enough tokens
        return batch
    return short


def evaluator(
    model: nn.Module,
    directions: Directions,
    batch: Batch,
    loss: LossFunction | None,
    objective: Objective,
    memory: Sweeps | None = None,
) -> Prober:
    """Return a prober for evaluations only. It needs the model's loss and no other trial, so it is ready sooner."""
    memory = memory or Sweeps()
    losses = find_loss(model, batch, objective.needs_logits, memory) if loss is None else partial(loss, model)
    try_turns(memory, losses, batch)
    prober = Prober(PerturbedModel(model, directions), losses)
    prober.objective = objective
    return prober
