"""Makes the file of a linear probe: the whitened features of all its examples, and its L2 penalty.

One replica does this before the first step. Afterwards no replica runs the frozen model on a training example.

The penalty is a Gaussian prior on what the probe adds to the logits, so it weighs more where there are few examples. It
alone decides where the optimum is. Whitening decides how soon SPSA gets there: it gives the loss with its penalty about
the same curvature along all principal axes of the features.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from safetensors.torch import save
from torch import nn
from torch.nn import functional

from zoray.data.base import Task
from zoray.errors import ModelError
from zoray.model.forward.batch import Batch, join_batches
from zoray.model.forward.model_loss import has_multiple_labels
from zoray.shards.sweeps import Sweeps
from zoray.step.trainables.linear_probe import (
    EXAMPLES_PREFIX,
    PrefixCache,
    contrasts_of,
    feature_statistics,
    first_batches,
    raw_features,
    read_in_store,
    standardized,
    words_and_prefix,
)
from zoray.system import pulse

_MAX_AXES = 1024
"""Most principal axes that are kept. It bounds the file and the time of a step, however wide the model."""

_PRIOR_VARIANCE_PER_CLASS = 2.0
_MAX_PRIOR_VARIANCE = 16.0
"""Prior variance of a logit's change. From 24 to 1,440 examples, 3 is best on SST-2, and 10 to 30 on TREC."""

_FINAL_CURVATURE = 0.02
"""Typical second derivative of the loss by a logit near the optimum, where most examples are classified surely."""

_DIRECTIONS = 1024
"""Number of directions with which a learning rate of 1 is the best first step. `bold_driver` adapts it to others."""

_MOST_CLASSES_FROM_ZERO = 8
"""Most classes with which R starts at zero. SPSA's steps grow with R's size, and 100 do not suffice for dozens."""

_ITERATIONS = 100
"""Limit of L-BFGS. On whitened features it needs a few dozen."""


def make_probe_file(model: nn.Module, task: Task[Any], batches: Sequence[Batch], store: Sweeps) -> bytes:
    """Return the safetensors file with the `probe_tensors`. With many classes, its `start` is the optimum of R."""
    tensors = probe_tensors(model, task, batches, store)
    classes = len(tensors["words"])
    if classes > _MOST_CLASSES_FROM_ZERO:
        logits = tensors[EXAMPLES_PREFIX + "logits"]
        weight = solve(tensors, logits, has_multiple_labels(model), task.objective.class_weights)
        tensors["start"] = (contrasts_of(model, classes).t() @ weight).contiguous()
    return save(tensors)


@torch.no_grad()
def probe_tensors(
    model: nn.Module, task: Task[Any], batches: Sequence[Batch], store: Sweeps
) -> dict[str, torch.Tensor]:
    """Return the buffers of a `LinearProbe` that learns from these batches. The store's processes divide them.

    Raises:
        ZorayError: The model cannot have a linear probe, label words cannot be told apart by their first tokens, the
            examples are all the same, or a feature is not finite.
    """
    words, prefix = words_and_prefix(model, task, first_batches(model, task))
    cache = None if prefix is None else PrefixCache(model, prefix)
    examples = dict(join_batches(read_in_store(store, partial(raw_features, model, words, cache), batches)))
    if not examples["hidden"].isfinite().all():
        what = "The model's hidden states are not finite on some training examples."
        raise ModelError(what, where="dtype", advice="Set dtype to bfloat16 or float32, or check the model's weights.")
    with pulse.waiting(pulse.LONGEST_PREPARATION):  # two SVDs. Beside a GPU, the CPU's time does not count as progress
        statistics = feature_statistics(examples["hidden"])
        features = standardized(examples["hidden"], **statistics)
        whitening, penalty = _whiten(features, len(words), has_multiple_labels(model))
        examples["hidden"] = features @ whitening.t()
    tensors = {"words": words, **statistics, "whitening": whitening, "penalty": penalty}
    tensors |= {EXAMPLES_PREFIX + name: tensor for name, tensor in examples.items()}
    if prefix is not None:
        tensors["beginning"] = prefix
    return {name: tensor.cpu().contiguous() for name, tensor in tensors.items()}


@torch.enable_grad()
def solve(
    probe: Mapping[str, torch.Tensor], logits: torch.Tensor, is_multi_label: bool, class_weights: torch.Tensor | None
) -> torch.Tensor:
    """Return the weight (classes, axes) at the optimum of the loss that `PenalizedProber` measures.

    Args:
        probe: The `probe_tensors`.
        logits: What the probe adds its logits to, (examples, classes).
    """
    features = probe[EXAMPLES_PREFIX + "hidden"]
    labels = probe[EXAMPLES_PREFIX + "labels"]
    weight = torch.zeros(logits.shape[1], features.shape[1], requires_grad=True)
    solver = torch.optim.LBFGS([weight], max_iter=_ITERATIONS, history_size=10, line_search_fn="strong_wolfe")

    def penalized_loss() -> torch.Tensor:
        pulse.advance()
        outputs = logits + features @ weight.t()
        if is_multi_label:
            losses = functional.binary_cross_entropy_with_logits(outputs, labels, reduction="none")
        else:
            factors = None if class_weights is None else class_weights.float()
            losses = functional.cross_entropy(outputs, labels, factors, reduction="none")
        loss = losses.mean() + (probe["penalty"] * weight.square()).sum() / 2
        (weight.grad,) = torch.autograd.grad(loss, weight)
        return loss.detach()

    solver.step(penalized_loss)  # type: ignore[no-untyped-call]
    return weight.detach()


def _whiten(features: torch.Tensor, classes: int, is_multi_label: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the `whitening` and the `penalty` of a `LinearProbe`, for standardized features (examples, width)."""
    _, singular_values, axes = torch.linalg.svd(features, full_matrices=False)
    variances = singular_values[:_MAX_AXES].square() / len(features)
    prior_variance = min(_PRIOR_VARIANCE_PER_CLASS * classes, _MAX_PRIOR_VARIANCE)
    ridge = variances.sum() / (prior_variance * len(features))
    squared_scales = 1 / (_FINAL_CURVATURE * variances + ridge)
    if is_multi_label:  # its loss is the mean over the classes
        ridge /= classes
    # The noise of K random directions adds the Hessian's trace / K to the curvature that limits a step.
    first_curvatures = squared_scales * (variances / classes + ridge)
    squared_scales /= first_curvatures.max() + (classes - 1) * first_curvatures.sum() / _DIRECTIONS
    return squared_scales.sqrt()[:, None] * axes[:_MAX_AXES], ridge * squared_scales
