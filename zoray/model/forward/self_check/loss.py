"""Which loss a model computes, whether its head can run in slices, and why a first loss is not finite."""

from __future__ import annotations

import math
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.errors import ModelError, shorten
from zoray.model.forward.batch import IGNORED, Batch, are_tokens
from zoray.model.forward.model_loss import OWN_LOSS, ModelLoss
from zoray.model.forward.self_check.questions import Question, answer, on_all_shards, result_or_error
from zoray.model.forward.self_check.trials import first_forward
from zoray.model.forward.self_check.turns import try_turns
from zoray.shards.base import own_part
from zoray.shards.sweeps import Sweeps
from zoray.shards.turns import own_hook


def find_loss(model: nn.Module, batch: Batch, needs_logits: bool = False, memory: Sweeps | None = None) -> ModelLoss:
    """Return the loss that a model reports, with its head in slices if that is correct and no logits are needed.

    Args:
        memory: The model's weight store. Whether its forwards can take turns is settled on the way.

    Raises:
        ModelError: The model fails on the batch, or its loss is none that `ModelLoss` knows.
    """
    return find_loss_beside(model, batch, needs_logits, memory or Sweeps())[0]


def find_loss_beside(
    model: nn.Module, batch: Batch, needs_logits: bool, memory: Sweeps, *questions: Question[Any]
) -> tuple[ModelLoss, list[Any]]:
    """Do what `find_loss` does, and answer further questions in the same sweep."""
    if not isinstance(batch.get("labels"), torch.Tensor):
        raise ModelError("The batch has no tensor `labels`, from which a loss could be computed.", advice=OWN_LOSS)
    plain = ModelLoss(model)
    first_sweep = partial(try_turns, memory, lambda rows: replace(plain(rows), outputs=None), batch)
    loss, *answers = answer(memory, _ask_loss(plain, batch, needs_logits, memory), *questions, first_sweep=first_sweep)
    return loss, answers


def _ask_loss(plain: ModelLoss, batch: Batch, needs_logits: bool, memory: Sweeps) -> Question[ModelLoss]:
    model = plain.model
    head = None if needs_logits or batch["labels"].dim() != 2 else linear_head(model)

    def without_labels() -> tuple[torch.Tensor, dict[bool, float], bool]:
        head_outputs: list[torch.Tensor] = []
        hook = own_hook(lambda module, args, output: head_outputs.append(output))
        with (head or nn.Identity()).register_forward_hook(hook), first_forward(model, "the first batch"):
            logits = plain.logits(plain.run(batch))
        losses = {shifted: ModelLoss(model, shifted).from_logits(logits, batch).mean() for shifted in (False, True)}
        return logits, losses, len(head_outputs) == 1 and torch.equal(head_outputs[0].to(logits), logits)

    def with_labels() -> Any:
        with first_forward(model, "the first batch with its labels"):
            return plain.run(batch, with_labels=True) if "labels" in plain.accepted else None

    def runs_in_slices() -> bool:
        sliced = partial(ModelLoss(model, head=head), batch)
        return head is not None and not isinstance(result_or_error(sliced), Exception)

    (logits, losses, are_the_heads), output, can_slice = yield [without_labels, with_labels, runs_in_slices]
    shifted = _is_shifted(plain, logits, losses, output, batch, memory)
    return ModelLoss(model, shifted, head if on_all_shards(memory, are_the_heads and can_slice) else None)


def linear_head(model: nn.Module) -> nn.Linear | None:
    """Return the module that the model names as its output embedding, if `LinearLayer` can perturb it."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if not isinstance(head, nn.Linear) or type(head).forward is not nn.Linear.forward or "forward" in head.__dict__:
        return None
    return head if min(head.in_features, head.out_features) > 2 else None


def _is_shifted(
    plain: ModelLoss, logits: torch.Tensor, losses: dict[bool, float], output: Any, batch: Batch, memory: Sweeps
) -> bool:
    """Return whether the model compares the logits at t with the label at t + 1; not if it has no loss.

    Args:
        losses: The loss of the logits, by whether they are shifted.
        output: What the model returns if it is given the labels.

    Raises:
        ModelError: It reports another loss than that of its logits.
    """
    name = type(plain.model).__name__
    loss = getattr(output, "loss", None)
    if loss is None:
        return False
    if getattr(output, "aux_loss", None) is not None:
        advice = f"set output_router_logits to false in the model's configuration, or {OWN_LOSS}"
        raise ModelError(f"{name} adds the loss of its router, which belongs to no row of a batch.", advice=advice)
    reported = float(loss)
    for of_shard in memory.from_all(reported):  # one device alone may overflow, and the explanation takes a forward
        if not math.isfinite(of_shard):
            raise explain_loss(plain, batch, of_shard)
    best = min(losses, key=lambda shifted: abs(losses[shifted] - reported))
    # With labels that are numbers, torch computes in the logits' dtype, and returns that of the labels.
    dtype = logits.dtype if batch["labels"].is_floating_point() else loss.dtype
    allowed = max(1e-4, 2 * torch.finfo(dtype).eps, 2 * torch.finfo(loss.dtype).eps) * max(abs(reported), 1.0)
    if not abs(losses[best] - reported) <= allowed:
        what = f"{name} reports a loss of {reported:.4f}, but that of its logits and the labels is {losses[best]:.4f}."
        raise ModelError(what, advice=OWN_LOSS)
    is_clear = not abs(losses[not best] - reported) <= allowed  # otherwise rounding would decide
    if are_tokens(batch["labels"]) and not on_all_shards(memory, is_clear):
        return _ignores_first_label(plain, logits, batch)
    return best


def _ignores_first_label(plain: ModelLoss, logits: torch.Tensor, batch: Batch) -> bool:
    """Return whether a label at the first position costs nothing, as in a model that shifts its labels."""
    labels = torch.full_like(batch["labels"], IGNORED)
    labels[:, 0] = logits[:, 0].argmin(1)  # which costs at least ln 2 otherwise
    with first_forward(plain.model, "the first batch with its labels"):
        loss = float(plain.run({**batch, "labels": labels}, with_labels=True).loss)
    return math.isnan(loss) or loss == 0


def explain_loss(losses: ModelLoss, batch: Batch, loss: float) -> ModelError:
    """Return the error that names the likely cause: no labels, damaged weights, or an overflow."""
    model = losses.model
    what = f"{type(model).__name__} reports a loss of {loss} on the first batch"
    if (batch["labels"] == IGNORED).all():
        return ModelError(f"{what}: all its labels are {IGNORED}.", advice="Give each example a token to learn.")
    module = _first_overflow(losses, batch)  # first, because the processes of a sharded replica must all run it
    in_float16 = any(parameter.dtype == torch.float16 for parameter in model.parameters())
    if damaged := [name for name, parameter in model.named_parameters() if _is_damaged(parameter)]:
        advice = "Copy or download the model again. If its training diverged, take an earlier checkpoint."
        return ModelError(f"{what}: these weights are not finite: {shorten(damaged)}.", where="model", advice=advice)
    if in_float16:
        cause = f"{module} overflows float16, whose largest number is 65504"
        return ModelError(f"{what}: {cause}.", where="dtype", advice="Set dtype to bfloat16 or float32.")
    advice = "Try dtype float32 without quantization. If that fails too, check the model's config.json and weights."
    return ModelError(f"{what}: {module} is the first value that is not finite.", where="model", advice=advice)


def _is_damaged(parameter: nn.Parameter) -> bool:
    """Return whether a weight is not finite in the checkpoint. In float16, the cast may have made it infinite."""
    if parameter.element_size() == 1 or parameter.is_meta:  # quantized, or in another shard
        return False
    values = own_part(parameter).values
    return bool(values.isnan().any() if values.dtype == torch.float16 else not values.isfinite().all())


def _first_overflow(losses: ModelLoss, batch: Batch) -> str:
    """Run the model, and describe the first output of a module that is not finite."""
    names: list[str] = []

    def note(name: str, module: nn.Module, inputs: Any, output: Any) -> None:
        if isinstance(output, torch.Tensor) and not names and not output.isfinite().all():
            names.append(name)

    with ExitStack() as hooks:
        for name, module in losses.model.named_modules():
            hooks.enter_context(module.register_forward_hook(partial(note, name)))
        losses.run(batch)
    return f"the output of {names[0]}" if names else "the loss"
