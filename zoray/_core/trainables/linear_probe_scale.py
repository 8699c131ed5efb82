"""Measures how a linear probe scales its features. One replica does this before the first step.

The result is the run's core.safetensors. It has the buffers `words`, `mean`, `along` and `across` of a `LinearProbe`,
and under `beginning` the tokens of its prefix KV cache, if it has one.
"""

from __future__ import annotations

import numpy as np
import torch
from safetensors.torch import save
from torch import nn
from torch.nn import functional

from zoray._core.data.base import Task
from zoray._core.data.tasks.choices import alike
from zoray._core.forward.batch import Batch
from zoray._core.models.outputs import moved
from zoray._core.trainables.linear_probe_features import PrefixCache, common_prefix, head_inputs, head_of, is_classifier
from zoray.errors import ConfigError, DataError, ModelError

_EXAMPLES = 32
_BATCHES = 4

_VARIANCE_FLOOR = 0.1
"""This share of the mean variance is added to each feature's: so few examples cannot tell which ones hardly vary."""


def measure_scale(model: nn.Module, task: Task) -> bytes:
    """Return the safetensors file from which every replica makes the same `LinearProbe`.

    Raises:
        ModelError: the model cannot have a linear probe.
        ConfigError: label words cannot be told apart by their first tokens.
        DataError: the examples are all the same.
    """
    ids = task.longest_first(task.first(0, _EXAMPLES))
    head = head_of(model)
    batches = [moved(task.batch(part), head.weight.device) for part in np.array_split(ids, min(_BATCHES, len(ids)))]
    if is_classifier(model):
        words = torch.arange(head.out_features)
        prefix = None
    elif "words" in batches[0]:
        _require_plain_logits(model, batches[-1])
        words = batches[0]["words"][0]
        prefix = common_prefix(model, batches)
    else:
        what = f"The label words {' and '.join(map(repr, alike(task)))} begin with the same token."
        advice = "Choose words that the tokenizer splits differently; in most models, English ones."
        raise ConfigError(what, where="task.label_words", advice=advice)
    cache = None if prefix is None else PrefixCache(model, prefix)
    hidden = torch.cat([head_inputs(model, batch, cache) for batch in batches]).float()
    tensors = {"words": words, **feature_statistics(hidden)}
    if prefix is not None:
        tensors["beginning"] = prefix
    return save({name: tensor.cpu().contiguous() for name, tensor in tensors.items()})


def feature_statistics(hidden: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return `mean`, `along` and `across` of hidden states (examples, width). See `LinearProbe`."""
    mean = functional.normalize(hidden.mean(0), dim=0)
    along = hidden @ mean
    residuals = hidden - along[:, None] * mean
    residuals -= residuals.mean(0)
    variances = residuals.square().mean(0)
    if not variances.sum().sqrt() > 1e-5 * along.abs().mean():  # also if one of them is NaN
        what = "A linear probe needs examples that differ."
        raise DataError(what, where="task.train", advice="Add rows, or check the prompt.")
    across = (variances + _VARIANCE_FLOOR * variances.mean()).sqrt()
    # The first principal component of the scaled features gets a standard deviation of 1.
    across *= torch.linalg.matrix_norm(residuals / across, 2) / len(residuals) ** 0.5
    return {"mean": mean, "along": along.abs().mean(), "across": across}


def _require_plain_logits(model: nn.Module, batch: Batch) -> None:
    """Refuse a model that scales or caps the output of its head: the probe would compute other logits."""
    head_outputs: list[torch.Tensor] = []
    with torch.no_grad(), head_of(model).register_forward_hook(lambda _, inputs, output: head_outputs.append(output)):
        logits = model(input_ids=batch["input_ids"][:1], attention_mask=batch["attention_mask"][:1]).logits
    if head_outputs[0].shape != logits.shape or not torch.equal(head_outputs[0].to(logits), logits):
        what = f"{type(model).__name__} changes the logits of its head, which a linear probe does not support."
        raise ModelError(what, where="trainable", advice="Use trainable: full or lora.")
