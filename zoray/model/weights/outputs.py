"""Compares two forms of one model by their logits on a fixed batch."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from zoray.model.forward.batch import IGNORED, Batch
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.weights.checks import max_positions
from zoray.model.weights.source import padding_id
from zoray.schema.replica_keys import ModelKeys
from zoray.spsa.directions import shape_of

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_TEXTS = [
    "the quick brown fox jumps over the lazy dog, and the dog does not even look up.",
    "a good film with a warm heart and a clever end",
]

_ROUNDING = {"float32": 2e-4, "float16": 0.03, "bfloat16": 0.15}
"""By dtype: the mean difference of logits that rounding may explain, relative to their spread."""


def sample_batch(config: ModelKeys, tokenizer: PreTrainedTokenizerBase, model: Any) -> Batch:
    """Return two short texts of unequal length. All tokens are labels; for a classifier, class 0 is."""
    length = min(config.task.max_length, max_positions(model) or config.task.max_length)
    rows = [torch.tensor(ids) for ids in tokenizer(_TEXTS, truncation=True, max_length=length)["input_ids"]]
    ids = pad_sequence(rows, batch_first=True, padding_value=padding_id(tokenizer))
    ids %= shape_of(model.get_input_embeddings().weight)[0]  # a tokenizer may have tokens that the model lacks
    mask = pad_sequence([torch.ones_like(row) for row in rows], batch_first=True)
    is_classifier = config.task.architecture == "classifier"
    labels = ids.new_zeros(len(ids)) if is_classifier else ids.masked_fill(mask == 0, IGNORED)
    if getattr(config.task, "multi_label", None):
        labels = torch.eye(model.config.num_labels)[labels]
    return {"input_ids": ids, "attention_mask": mask, "labels": labels}


def moved(batch: Batch, device: str | torch.device) -> Batch:
    """Return the batch with all its tensors on a device."""
    return {name: tensor.to(device) for name, tensor in batch.items()}


def logits_of(model: nn.Module, batch: Batch) -> torch.Tensor:
    """Return the logits of the model's own forward, float32 on the CPU: (rows, T, vocabulary) or (rows, classes).

    They are 0 at padding, and where they are not finite: some models mask tokens with -inf.
    """
    forward = ModelLoss(model)
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        logits = forward.logits(forward.run(batch)).float().nan_to_num(0.0, 0.0, 0.0)
    if logits.dim() == 3:
        logits = logits * batch["attention_mask"][..., None]
    return logits.cpu()


def difference(logits: torch.Tensor, expected: torch.Tensor) -> float:
    """Return the mean absolute difference, ignoring a shift of all logits of a token; inf if the shapes differ."""
    if logits.shape != expected.shape:
        return float("inf")
    errors = logits - expected
    if errors.dim() == 3:
        errors = errors - errors.mean(-1, keepdim=True)
    return float(errors.abs().mean())


def tolerance(expected: torch.Tensor, dtype: str) -> float:
    """Return the `difference` that rounding may explain, on another device or after a merge."""
    spread = float((expected - expected.mean(-1, keepdim=True)).abs().mean())
    if expected.dim() == 2:
        spread = max(spread, 1.0)  # the few logits of a classifier may be close by chance
    resolution = torch.finfo(getattr(torch, dtype)).eps * float(expected.abs().mean())
    return _ROUNDING[dtype] * spread + 2 * resolution
