"""Finds the factors A of `trainable: calibrated`, by forward passes. One replica does this before the first step.

The gradient of a linear layer's weight lies in the span of its inputs, so the rows of A do too (EVA, arXiv 2410.07170).

1. It records each layer's inputs at the positions whose prediction is trained, with their labels.
2. It finds the directions in which those inputs differ most between labels (`discriminants`).
3. It sizes each layer's A so that all change the hidden state by a like share.
4. It scales all of them by the measured slope of the loss, so that one learning rate suits any model.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.nn import functional
from torch.utils._pytree import tree_leaves

from zoray._core.data.base import Task
from zoray._core.forward.batch import IGNORED, Batch, are_tokens, cut_rows
from zoray._core.forward.model_loss import ModelLoss
from zoray._core.forward.modules import linear_shape, replaced_forwards
from zoray._core.forward.rows import Forward
from zoray._core.forward.self_check.loss import find_loss
from zoray._core.forward.self_check.turns import try_turns
from zoray._core.memory.sweeps import Sweeps
from zoray._core.methods.base import TARGET_SLOPE
from zoray._core.models.outputs import moved
from zoray._core.trainables.discriminants import class_directions, input_directions
from zoray.errors import DataError

Factors = dict[str, torch.Tensor]
"""The factor A (r, in) of each layer, by the layer's name."""

_BATCH_SIZE = 4

_OTHERS_PER_BATCH = 5
"""One more than a batch has rows, so that they lie at different places of the prompt."""

_TRIAL_TOKENS = 256

_TOKENS_PER_EXAMPLE = 32

_TOKENS = 512
"""Number of recorded tokens after which no further batch is read."""

_FEWEST_SCALE_EXAMPLES = 16
_MOST_SCALE_EXAMPLES = 32

_DISTANCE = 0.1
"""Distance along a direction at which the losses for its slope are taken."""

_HEAD_SIZE = 3.0
"""Change of a classifier's logits that stands beside a change of the hidden state by its own size."""

_LEAST_SLOPE = 0.5
"""Floor of the measured slope. At it, the default epsilon changes the hidden state by a fifth.

A loss is flat where a model is sure of its answers, and larger steps would wreck that model.
"""


class Target(NamedTuple):
    """A linear layer that gets a factor, and its block. The head of a classifier has none."""

    layer: nn.Module
    block: nn.Module | None


@dataclass
class _Recording:
    """What the examples have shown of a layer: inputs (tokens, in), their labels (tokens, n), and typical sizes.

    Attributes:
        others: A few of its inputs at positions without a label.
        gains: Sizes of its block's input, relative to what the block adds to it.
    """

    inputs: list[torch.Tensor] = field(default_factory=list)
    labels: list[torch.Tensor] = field(default_factory=list)
    others: list[torch.Tensor] = field(default_factory=list)
    sizes: list[float] = field(default_factory=list)
    gains: list[float] = field(default_factory=list)

    @staticmethod
    def joined(parts: Iterable[_Recording]) -> _Recording:
        whole = _Recording()
        for part in parts:
            whole.inputs += part.inputs
            whole.labels += part.labels
            whole.others += part.others
            whole.sizes += part.sizes
            whole.gains += part.gains
        return whole


@torch.no_grad()
def find_factors(
    model: Any,
    targets: Mapping[str, Target],
    task: Task,
    *,
    rank: int,
    examples: int,
    seed: int,
    for_spsa: bool,
    memory: Sweeps | None = None,
    for_classes: bool = False,
) -> Factors:
    """Return the factors for a model whose adapters are still 0.

    Args:
        examples: Most examples that the factors come from.
        for_spsa: Whether to scale them for SPSA. Otherwise their outputs are as large as those of `peft`'s random A.
        memory: The model's weight store, whose processes divide the examples.
        for_classes: Whether their rows are `class_directions`.

    Raises:
        DataError: The examples give no factors.
    """
    memory = memory or Sweeps()
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        order = torch.randperm(task.train_size).numpy()
        batches = _batches(model, task, order[:examples])
        first = next(batches)
        loss = find_loss(model, _trial_row(first, task))
        try_turns(memory, loss, _trial_row(first, task))
        recordings, read = _record(memory, loss, targets, chain([first], batches))
        factors = {name: _factor(targets[name], recordings[name], rank, for_spsa, for_classes) for name in targets}
        if not any(factor.any() for name, factor in factors.items() if targets[name].block is not None):
            raise _no_factors("the layers' inputs are 0, not finite, or not one for each token")
        if not for_spsa:
            return {name: _with_random_rows(factor) for name, factor in factors.items()}
        # The factors fit the examples that they come from, and would seem larger on those.
        count = min(max(read // 4, _FEWEST_SCALE_EXAMPLES), _MOST_SCALE_EXAMPLES)
        others = np.resize(np.roll(order, -examples), count)
        slope = _slope(memory, loss, targets, factors, task, others)
    if not 0 < slope < math.inf:
        raise _no_factors("their loss does not change, or is not finite")
    return {name: factor * (TARGET_SLOPE / max(slope, _LEAST_SLOPE)) for name, factor in factors.items()}


def _no_factors(why: str) -> DataError:
    what = f"The first examples cannot calibrate the adapters: {why}."
    return DataError(what, where="task.train", advice="Check the data. With float16, try dtype: bfloat16.")


def _batches(model: Any, task: Task, ids: npt.NDArray[np.int64]) -> Iterator[Batch]:
    """Yield the examples on the model's device. A task with rewards samples its completions when they are needed."""
    at_once = 4 * _BATCH_SIZE
    for start in range(0, len(ids), at_once):
        part = ids[start : start + at_once]
        whole_batches = np.resize(part, _BATCH_SIZE * math.ceil(len(part) / _BATCH_SIZE))
        for batch, _ in task.gradient_batches(model, whole_batches, _BATCH_SIZE):
            yield moved(batch, model.device)


def _trial_row(batch: Batch, task: Task) -> Batch:
    """Return one short row of a batch. Finding a model's loss takes all logits, which no pass needs room for."""
    row = {name: tensor[-1:] if tensor.dim() else tensor for name, tensor in batch.items()}
    return cut_rows(row, _TRIAL_TOKENS) if task.settings.architecture == "causal" else row


# 1. Recording


def _record(
    memory: Sweeps, loss: ModelLoss, targets: Mapping[str, Target], batches: Iterator[Batch]
) -> tuple[dict[str, _Recording], int]:
    """Read batches until there are enough tokens. Return what each layer has shown, and the number of rows."""
    forwards = []
    tokens = 0
    rows = 0
    for batch in batches:
        forwards.append(partial(_record_batch, loss, targets, batch))
        positions, labels = _trained_positions(loss, batch)
        tokens += len(labels)
        rows += len(positions)
        if tokens >= _TOKENS:
            break
    of_batches = memory.divide(forwards)
    recordings = {name: _Recording.joined(of_batch[name] for of_batch in of_batches) for name in targets}
    # A layer's output times its block's gain is its part of the hidden state, also where a norm comes between them.
    for name, target in targets.items():
        recording = recordings[name]
        if target.block is None:
            recording.sizes = [_HEAD_SIZE]
        elif recording.sizes:
            part = np.median(recording.sizes) * np.median(recording.gains)
            recording.sizes = [float(part / math.sqrt(len(targets)))]
    return recordings, rows


def _record_batch(loss: ModelLoss, targets: Mapping[str, Target], batch: Batch) -> dict[str, _Recording]:
    positions, labels = _trained_positions(loss, batch)
    others = _other_positions(positions, batch)
    gains: dict[nn.Module | None, list[float]] = {target.block: [] for target in targets.values()}
    recordings = {name: _Recording(gains=gains[target.block]) for name, target in targets.items()}

    def run_layer(name: str, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        inputs = args[0].flatten(0, -2)
        if len(inputs) == positions.numel():
            recordings[name].others.append(inputs[others].to("cpu", torch.bfloat16))
            inputs = inputs[positions.flatten()]
        elif targets[name].block is not None or len(inputs) != len(labels):
            return output  # it gets only some of the tokens
        recordings[name].inputs.append(inputs.to("cpu", torch.bfloat16))
        recordings[name].labels.append(labels.cpu())
        recordings[name].sizes.append(_typical_size(output))
        return output

    def run_block(block: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        before = args[0] if args else kwargs["hidden_states"]
        after = tree_leaves(output)[0]
        change = _typical_size(after - before) if after.shape == before.shape else 0.0
        gains[block].append(_typical_size(before) / change if change else 1.0)
        return output

    forwards = {layer: partial(run_layer, name, layer.forward) for name, (layer, _) in targets.items()}
    forwards |= {block: partial(run_block, block, block.forward) for block in gains if block is not None}
    with replaced_forwards(forwards):
        loss(batch)
    return recordings


def _typical_size(values: torch.Tensor) -> float:
    """Return the median over tokens of their RMS. A few tokens, such as the first, can be 1,000 times as large."""
    return float(values.float().square().mean(-1).sqrt().median())


def _trained_positions(loss: ModelLoss, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the positions to record, bool (rows, length), and the label of each, (tokens, n)."""
    labels = batch["labels"]
    if not are_tokens(labels):
        mask = batch["attention_mask"]
        places = torch.arange(mask.shape[1], device=mask.device)
        # A classifier over a decoder reads the last token, and one over an encoder the first.
        model: Any = loss.model
        reads_last = hasattr(model, "score") or model.config.is_encoder_decoder
        pooled = (mask * places).argmax(1) if reads_last else mask.argmax(1)
        return places == pooled[:, None], labels.reshape(len(labels), -1)
    if loss.shifted:
        labels = functional.pad(labels[:, 1:], (0, 1), value=IGNORED)
    positions = labels != IGNORED
    if "correct" in batch:  # the rows of wrong choices have labels too
        positions &= batch["correct"][:, None] != 0
    stride = (positions.sum(1, keepdim=True) / _TOKENS_PER_EXAMPLE).ceil().clamp(min=1)
    positions &= (positions.cumsum(1) - 1) % stride == 0
    return positions, labels[positions][:, None]


def _other_positions(trained: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Return the flat indices of the first token that is not `trained`, and of a few others, evenly spaced."""
    mask = batch.get("attention_mask")
    is_other = ~trained & (mask != 0) if mask is not None and mask.shape == trained.shape else ~trained
    places = is_other.flatten().nonzero().squeeze(1)
    return places[:: len(places) // _OTHERS_PER_BATCH + 1]


# 2. Directions, and 3. sizes


def _factor(target: Target, recording: _Recording, rank: int, for_spsa: bool, for_classes: bool) -> torch.Tensor:
    """Return a layer's A. Rows are 0 beyond the number of directions that its inputs have."""
    factor = torch.zeros(rank, _shape(target)[1])
    inputs = torch.cat([factor[:0], *recording.inputs]).float()
    if not (inputs.any() and inputs.isfinite().all()):
        return factor
    labels = torch.cat(recording.labels)
    if for_classes:
        rows, sizes = class_directions(inputs, labels, torch.cat([inputs[:0], *recording.others]), rank)
    else:
        rows, sizes = input_directions(inputs, labels, rank)
    # The entries of a random A have the variance 1 / (3 in).
    sizes = sizes * recording.sizes[0] if for_spsa else torch.full_like(sizes, _typical_size(inputs) / math.sqrt(3))
    factor[: len(rows)] = rows * sizes[:, None]
    return factor


def _with_random_rows(factor: torch.Tensor) -> torch.Tensor:
    """Replace rows of 0 by those of a random A. With B at 0 too, neither factor would ever get a gradient there."""
    bound = 1 / math.sqrt(factor.shape[1])
    return factor.where(factor.any(1, keepdim=True), torch.empty_like(factor).uniform_(-bound, bound))


def _shape(target: Target) -> tuple[int, int]:
    shape = linear_shape(target.layer)
    assert shape is not None
    return shape


# 4. Scale


def _slope(
    memory: Sweeps,
    loss: ModelLoss,
    targets: Mapping[str, Target],
    factors: Factors,
    task: Task,
    ids: npt.NDArray[np.int64],
) -> float:
    """Return the RMS slope of a token's loss along SPSA's directions, with another direction for each example."""
    model: Any = loss.model
    examples = []
    for batch, _ in task.gradient_batches(model, ids, 1):
        changes = _random_changes(targets, factors)
        examples.append(partial(_squared_slope, loss, task, changes, moved(batch, model.device)))
    return math.sqrt(sum(memory.divide(examples)) / len(examples))


def _random_changes(
    targets: Mapping[str, Target], factors: Factors
) -> dict[nn.Module, tuple[torch.Tensor, torch.Tensor]]:
    """Return a and b^T A for each layer: a direction a b^T of B changes its weight by their product."""
    changes = {}
    for name, factor in factors.items():
        left = torch.randn(_shape(targets[name])[0], 1).sign()
        changes[targets[name].layer] = left, torch.randn(1, len(factor)).sign() @ factor
    # These draws change no distribution. With them, a seed gives the same factors in every release.
    for _ in changes:
        torch.rand(1)
    return {layer: (left * torch.randn(1).sign(), right) for layer, (left, right) in changes.items()}


def _squared_slope(
    loss: ModelLoss, task: Task, changes: Mapping[nn.Module, tuple[torch.Tensor, torch.Tensor]], batch: Batch
) -> float:
    """Return the squared slope of a token's loss, or with rewards of a whole completion's, along rank-1 changes."""

    def run(layer: nn.Module, forward: Forward, distance: float, /, x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        left, right = (factor.to(x) for factor in changes[layer])
        output = forward(x, *args, **kwargs)
        return output + functional.linear(distance * functional.linear(x, right), left).to(output.dtype)

    sides = []
    for distance in (_DISTANCE, -_DISTANCE):
        with replaced_forwards({layer: partial(run, layer, layer.forward, distance) for layer in changes}):
            losses = task.objective.by_example(loss(batch), batch)
        sides.append(losses.sums)
        tokens = losses.counts.clamp(1) if task.settings.has_targets else 1
    plus, minus = sides
    return float((((plus - minus) / (2 * _DISTANCE)).square() / tokens).mean())
