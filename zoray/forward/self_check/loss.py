"""Which loss a model computes, and whether its head can run a slice of the vocabulary at a time."""

from __future__ import annotations

import math

import torch
from torch import nn

from zoray.errors import ModelError
from zoray.forward.batch import Batch
from zoray.forward.model_loss import OWN_LOSS, ModelLoss
from zoray.forward.self_check._not_finite import explain_loss
from zoray.forward.self_check.trials import first_forward, is_hardware_error


def find_loss(model: nn.Module, batch: Batch, needs_logits: bool = False) -> ModelLoss:
    """Return the loss that a model reports, with its head in slices if that is correct.

    Args:
        needs_logits: says whether all logits are wanted, and not only the loss.

    Raises:
        ModelError: the model fails on the batch, or its loss is none that `ModelLoss` knows.
    """
    if not isinstance(batch.get("labels"), torch.Tensor):
        raise ModelError("The batch has no tensor `labels`, from which a loss could be computed.", advice=OWN_LOSS)
    plain = ModelLoss(model)
    head = _linear_head(model)
    head_outputs: list[torch.Tensor] = []
    with (
        (head or nn.Identity()).register_forward_hook(lambda module, args, output: head_outputs.append(output)),
        first_forward(model, "the first batch"),
    ):
        logits = plain.logits(plain.run(batch))
    whole = ModelLoss(model, _is_shifted(plain, logits, batch))
    are_the_heads = len(head_outputs) == 1 and torch.equal(head_outputs[0].to(logits), logits)
    if needs_logits or not are_the_heads or batch["labels"].dim() != 2:
        return whole
    sliced = ModelLoss(model, whole.shifted, head)
    try:
        sliced(batch)
    except Exception as error:  # whatever a model may do when its head returns hidden states
        if is_hardware_error(error):
            raise
        return whole
    return sliced


def _linear_head(model: nn.Module) -> nn.Linear | None:
    """Return the module that the model names as its output embedding, if `LinearLayer` can perturb it."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if not isinstance(head, nn.Linear) or type(head).forward is not nn.Linear.forward or "forward" in head.__dict__:
        return None
    return head if min(head.in_features, head.out_features) > 2 else None


def _is_shifted(plain: ModelLoss, logits: torch.Tensor, batch: Batch) -> bool:
    """Return whether the model compares the logits at t with the label at t + 1; not if it has no loss.

    Raises:
        ModelError: it reports another loss than that of its logits.
    """
    name = type(plain.model).__name__
    losses = {shifted: ModelLoss(plain.model, shifted).from_logits(logits, batch).mean() for shifted in (False, True)}
    with first_forward(plain.model, "the first batch with its labels"):
        output = plain.run(batch, with_labels=True) if "labels" in plain.accepted else None
    loss = getattr(output, "loss", None)
    if loss is None:
        return False
    if getattr(output, "aux_loss", None) is not None:
        advice = f"set output_router_logits to false in the model's configuration, or {OWN_LOSS}"
        raise ModelError(f"{name} adds the loss of its router, which belongs to no row of a batch.", advice=advice)
    reported = float(loss)
    if not math.isfinite(reported):
        raise explain_loss(plain, batch, reported)
    best = min(losses, key=lambda shifted: abs(losses[shifted] - reported))
    allowed = max(1e-4, 2 * torch.finfo(loss.dtype).eps) * max(abs(reported), 1.0)
    if not abs(losses[best] - reported) <= allowed:
        what = f"{name} reports a loss of {reported:.4f}, but that of its logits and the labels is {losses[best]:.4f}."
        raise ModelError(what, advice=OWN_LOSS)
    return best
