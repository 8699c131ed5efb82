"""Finds the factors A of `trainable: calibrated`, by forward passes. One replica does this before the first step.

The gradient of a linear layer's weight lies in the span of its inputs, so the rows of A do too (EVA, arXiv 2410.07170).

1. It records each layer's inputs at the positions whose prediction is trained, with their labels.
2. It finds the directions in which those inputs differ most between labels (`discriminants`).
3. It sizes each layer's A so that all change the hidden state by a like share.
4. It scales all of them by the measured slope of the loss, so that one learning rate suits any model.
"""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping, Sequence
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

from zoray.data.base import Task
from zoray.errors import DataError
from zoray.model.forward.batch import IGNORED, Batch, are_tokens, count_rows, cut_rows, join_batches, split_batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import linear_shape, replaced_forwards
from zoray.model.forward.rows import Forward
from zoray.model.forward.self_check.loss import find_loss
from zoray.model.weights.outputs import moved
from zoray.shards.sweeps import Sweeps
from zoray.spsa.methods.base import TARGET_SLOPE
from zoray.step.trainables.discriminants import class_directions, input_directions
from zoray.system import pulse
from zoray.system.progress import expect_forwards

Factors = dict[str, torch.Tensor]
"""The factor A (r, in) of each layer, by the layer's name."""

_Changes = dict[nn.Module, tuple[torch.Tensor, torch.Tensor]]

_BATCH_SIZE = 4

_OTHERS_PER_BATCH = 5
"""One more than a batch has rows, so that they lie at different places of the prompt."""

_JOINED_ROWS = 16
_JOINED_TOKENS = 384
"""Limits of a forward that joins several batches. With few tokens, most of its time goes into reading the weights."""

_PLACE = "_place"
_OTHERS = "_others"
"""Names of a batch's tensors with the number of each row among all that are read, and with its `_other_positions`."""

_LEAST_FILL = 0.75
"""Width of the narrowest batch in such a forward, relative to the widest."""

_TRIAL_TOKENS = 8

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
        places: Number of the row from which each input comes.
        others: A few of its inputs at positions without a label.
        gains: Sizes of its block's input, relative to what the block adds to it.
    """

    inputs: list[torch.Tensor] = field(default_factory=list)
    labels: list[torch.Tensor] = field(default_factory=list)
    places: list[torch.Tensor] = field(default_factory=list)
    others: list[torch.Tensor] = field(default_factory=list)
    sizes: list[float] = field(default_factory=list)
    gains: list[float] = field(default_factory=list)

    @staticmethod
    def joined(parts: Iterable[_Recording]) -> _Recording:
        whole = _Recording()
        for part in parts:
            whole.inputs += part.inputs
            whole.labels += part.labels
            whole.places += part.places
            whole.others += part.others
            whole.sizes += part.sizes
            whole.gains += part.gains
        return whole


@torch.no_grad()
def find_factors(
    model: Any,
    targets: Mapping[str, Target],
    task: Task[Any],
    *,
    rank: int,
    examples: int,
    seed: int,
    for_spsa: bool,
    memory: Sweeps | None = None,
    for_classes: bool = False,
    is_probed: bool = False,
) -> Factors:
    """Return the factors for a model whose adapters are still 0.

    Args:
        examples: Most examples that the factors come from.
        for_spsa: Whether to scale them for SPSA. Otherwise their outputs are as large as those of `peft`'s random A.
        memory: The model's weight store, whose processes divide the examples.
        for_classes: Whether their rows are `class_directions`.
        is_probed: Whether the head was fitted to the examples. Its loss is flat on them, so the slope is measured with
            wrong labels. A step then changes the logits by about as much as it would behind any other head.

    Raises:
        DataError: The examples give no factors.
    """
    memory = memory or Sweeps()
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        order = torch.randperm(task.train_size).numpy()
        batches = _batches(model, task, order[:examples])
        first = next(batches)
        expect_forwards(7, until=0.1)
        loss = find_loss(model, _trial_row(first, task), memory=memory)
        recordings, read = _record(memory, loss, targets, chain([first], batches), until=0.7 if for_spsa else 1.0)
        names = memory.own_share({name: target.layer for name, target in targets.items()})
        own = {name: _factor(targets[name], recordings[name], rank, for_spsa, for_classes) for name in names}
        of_all = ChainMap(*memory.from_all(own))
        factors = {name: of_all[name] for name in targets}
        if not any(factor.any() for name, factor in factors.items() if targets[name].block is not None):
            raise _no_factors("the layers' inputs are 0, not finite, or not one for each token")
        if not for_spsa:
            return {name: _with_random_rows(factor) for name, factor in factors.items()}
        # The factors fit the examples that they come from, and would seem larger on those.
        count = min(max(read // 4, _FEWEST_SCALE_EXAMPLES), _MOST_SCALE_EXAMPLES)
        others = np.resize(np.roll(order, -examples), count)
        slope = _slope(memory, loss, targets, factors, task, others, is_probed)
    if not 0 < slope < math.inf:
        raise _no_factors("their loss does not change, or is not finite")
    return {name: factor * (TARGET_SLOPE / max(slope, _LEAST_SLOPE)) for name, factor in factors.items()}


def _no_factors(why: str) -> DataError:
    what = f"The first examples cannot calibrate the adapters: {why}."
    return DataError(what, where="task.train", advice="Check the data. With float16, try dtype: bfloat16.")


def _batches(model: Any, task: Task[Any], ids: npt.NDArray[np.int64]) -> Iterator[Batch]:
    """Yield the examples on the model's device. A task with rewards samples its completions when they are needed."""
    at_once = 4 * _BATCH_SIZE
    for start in range(0, len(ids), at_once):
        part = ids[start : start + at_once]
        whole_batches = np.resize(part, _BATCH_SIZE * math.ceil(len(part) / _BATCH_SIZE))
        for batch, _ in task.gradient_batches(model, whole_batches, _BATCH_SIZE):
            yield moved(batch, model.device)


def _trial_row(batch: Batch, task: Task[Any]) -> Batch:
    """Return one short row of a batch. Finding a model's loss takes all logits, which no pass needs room for."""
    row = {name: tensor[-1:] if tensor.dim() else tensor for name, tensor in batch.items()}
    return cut_rows(row, _TRIAL_TOKENS) if task.settings.architecture == "causal" else row


def _groups(batches: Sequence[Batch]) -> list[list[int]]:
    """Return the indices of the batches that share each forward. They are of like width, so little is padding.

    The groups depend on the data alone, so the factors do not depend on the number of shards.
    """
    if not all("attention_mask" in batch for batch in batches):
        return [[index] for index in range(len(batches))]
    widths = [batch["attention_mask"].shape[1] for batch in batches]

    def fit_together(group: list[int]) -> bool:
        rows = sum(count_rows(batches[index]) for index in group)
        widest = widths[group[0]]
        return rows <= _JOINED_ROWS and rows * widest <= _JOINED_TOKENS and widths[group[-1]] >= _LEAST_FILL * widest

    groups: list[list[int]] = []
    for index in sorted(range(len(batches)), key=widths.__getitem__, reverse=True):
        if groups and fit_together([*groups[-1], index]):
            groups[-1].append(index)
        else:
            groups.append([index])
    return groups


def _joined(loss: ModelLoss, batches: Sequence[Batch]) -> Batch:
    model: Any = loss.model
    return join_batches(batches, getattr(model.config, "pad_token_id", None) or 0)


# 1. Recording


def _record(
    memory: Sweeps, loss: ModelLoss, targets: Mapping[str, Target], batches: Iterator[Batch], until: float
) -> tuple[dict[str, _Recording], int]:
    """Read batches until there are enough tokens. Return what each layer has shown, and the number of rows.

    Args:
        until: Share of the calibration that is done afterwards.
    """
    read: list[Batch] = []
    tokens = 0
    rows = 0
    for batch in batches:
        positions, labels = _trained_positions(loss, batch)
        places = torch.arange(rows, rows + len(positions), device=positions.device)
        read += _unpadded(loss, {**batch, _PLACE: places, _OTHERS: _other_positions(positions, batch)})
        tokens += len(labels)
        rows += len(positions)
        if tokens >= _TOKENS:
            break
    joined = [_joined(loss, [read[index] for index in group]) for group in _groups(read)]
    expect_forwards(len(joined) / memory.lanes, until)
    of_forwards = memory.observe([partial(_record_batch, loss, targets, batch) for batch in joined])
    recordings = {name: _Recording.joined(of_forward[name] for of_forward in of_forwards) for name in targets}
    # A layer's output times its block's gain is its part of the hidden state, also where a norm comes between them.
    for name, target in targets.items():
        recording = recordings[name]
        if target.block is None:
            recording.sizes = [_HEAD_SIZE]
        elif recording.sizes:
            part = np.median(recording.sizes) * np.median(recording.gains)
            recording.sizes = [float(part / math.sqrt(len(targets)))]
    return recordings, rows


def _unpadded(loss: ModelLoss, batch: Batch) -> list[Batch]:
    """Return each row of a batch without its padding. A batch with other tensors than those of one text stays whole."""
    model: Any = loss.model
    of_tokens = {"input_ids", "attention_mask", "token_type_ids", _OTHERS}
    matrices = {name for name, tensor in batch.items() if tensor.dim() > 1}
    if model.config.is_encoder_decoder or not {"attention_mask"} <= matrices <= {*of_tokens, "labels", "words"}:
        return [batch]
    if are_tokens(batch["labels"]):
        of_tokens.add("labels")
    ends = (batch["attention_mask"].cumsum(1).argmax(1) + 1).tolist()
    rows = zip(split_batch(batch, [1] * len(ends)), ends, strict=True)
    return [{**row, **{name: row[name][:, :end] for name in of_tokens & matrices}} for row, end in rows]


def _record_batch(loss: ModelLoss, targets: Mapping[str, Target], batch: Batch) -> dict[str, _Recording]:
    """Return what one forward shows of each layer."""
    positions, labels = _trained_positions(loss, batch)
    places = batch[_PLACE][:, None].expand_as(positions)[positions].cpu()
    gains: dict[nn.Module | None, list[float]] = {target.block: [] for target in targets.values()}
    recordings = {name: _Recording(gains=gains[target.block]) for name, target in targets.items()}

    def run_layer(name: str, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        recording = recordings[name]
        inputs = args[0].flatten(0, -2)
        if len(inputs) == positions.numel():
            recording.others.append(inputs[batch[_OTHERS].flatten()].to("cpu", torch.bfloat16))
            inputs = inputs[positions.flatten()]
        elif targets[name].block is not None or len(inputs) != len(labels):
            return output  # it gets only some of the tokens
        recording.inputs.append(inputs.to("cpu", torch.bfloat16, copy=True))
        recording.labels.append(labels.cpu())
        recording.places.append(places)
        recording.sizes.append(_typical_size(output))
        return output

    def run_block(block: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        before = args[0] if args else kwargs["hidden_states"]
        after = tree_leaves(output)[0]
        change = _typical_size(after - before) if after.shape == before.shape else 0.0
        gains[block].append(_typical_size(before) / change if change else 1.0)
        return output

    forwards = {layer: partial(run_layer, name, layer.forward) for name, (layer, _) in targets.items()}
    forwards |= {block: partial(run_block, block, block.forward) for _, block in targets.values() if block is not None}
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
    """Return a mask of the first token that is not `trained`, and of a few others, evenly spaced."""
    mask = batch.get("attention_mask")
    is_other = ~trained & (mask != 0) if mask is not None and mask.shape == trained.shape else ~trained
    stride = int(is_other.sum()) // _OTHERS_PER_BATCH + 1
    return is_other & ((is_other.flatten().cumsum(0) - 1) % stride == 0).view_as(is_other)


# 2. Directions, and 3. sizes


def _factor(target: Target, recording: _Recording, rank: int, for_spsa: bool, for_classes: bool) -> torch.Tensor:
    """Return a layer's A. Rows are 0 beyond the number of directions that its inputs have."""
    pulse.advance()  # beside a GPU, the CPU's time does not count as progress
    factor = torch.zeros(rank, _shape(target)[1])
    inputs = torch.cat([factor[:0], *recording.inputs]).float()
    if not (inputs.any() and inputs.isfinite().all()):
        return factor
    # In the order of reading: that of the forwards would give eigenvectors other signs.
    order = torch.cat(recording.places).argsort(stable=True)
    inputs = inputs[order]
    labels = torch.cat(recording.labels)[order]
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
    task: Task[Any],
    ids: npt.NDArray[np.int64],
    with_wrong_labels: bool,
) -> float:
    """Return the RMS slope of a token's loss along SPSA's directions, with another direction for each example."""
    model: Any = loss.model
    examples = [moved(batch, model.device) for batch, _ in task.gradient_batches(model, ids, 1)]
    if with_wrong_labels:
        examples = [_mislabeled(example, model.config.num_labels) for example in examples]
    changes = [_random_changes(targets, factors) for _ in examples]
    forwards = []
    for group in _groups(examples):
        of_group = [(examples[index], changes[index]) for index in group]
        forwards += [partial(_changed_losses, loss, task, of_group, distance) for distance in (_DISTANCE, -_DISTANCE)]
    expect_forwards(len(forwards) / memory.lanes)
    sides = memory.divide(forwards)
    squares = 0.0
    for plus, minus in zip(chain(*sides[::2]), chain(*sides[1::2]), strict=True):
        tokens = plus.counts.clamp(1) if task.settings.has_targets else 1  # with rewards, a whole completion counts
        squares += float((((plus.sums - minus.sums) / (2 * _DISTANCE)).square() / tokens).mean())
    return math.sqrt(squares / len(examples))


def _mislabeled(batch: Batch, classes: int) -> Batch:
    """Return a classifier's batch with another class for each row, or with the opposite of several labels."""
    labels = batch["labels"]
    if labels.is_floating_point():
        return {**batch, "labels": 1 - labels}
    return {**batch, "labels": (labels + torch.randint(1, classes, labels.shape).to(labels.device)) % classes}


def _random_changes(targets: Mapping[str, Target], factors: Factors) -> _Changes:
    """Return a and b^T A for each layer: a direction a b^T of B changes its weight by their product."""
    changes = {}
    for name, factor in factors.items():
        left = torch.randn(_shape(targets[name])[0], 1).sign()
        changes[targets[name].layer] = left, torch.randn(1, len(factor)).sign() @ factor
    # These draws change no distribution. With them, a seed gives the same directions in every release.
    for _ in changes:
        torch.rand(1)
    return {layer: (left * torch.randn(1).sign(), right) for layer, (left, right) in changes.items()}


def _changed_losses(
    loss: ModelLoss, task: Task[Any], examples: Sequence[tuple[Batch, _Changes]], distance: float
) -> list[RowLosses]:
    """Return the loss of each example at a distance along its own changes, from one forward."""
    batches = [batch for batch, _ in examples]
    of_rows = [changes for batch, changes in examples for _ in range(count_rows(batch))]

    def run(layer: nn.Module, forward: Forward, /, x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        # (rows, out, 1) and (rows, 1, in)
        left, right = (torch.stack(side).to(x) for side in zip(*(changes[layer] for changes in of_rows), strict=True))
        output = forward(x, *args, **kwargs)
        along = distance * (right @ x.reshape(len(of_rows), -1, x.shape[-1]).mT)
        return output + (along.mT * left.mT).reshape(output.shape).to(output.dtype)

    # A layer that gets only some of the tokens has no factor, and its inputs are not in rows.
    layers = [layer for layer, (_, right) in of_rows[0].items() if right.any()]
    joined = _joined(loss, batches)
    with replaced_forwards({layer: partial(run, layer, layer.forward) for layer in layers}):
        by_row = loss(joined)
    sizes = list(map(count_rows, batches))
    by_example = map(task.objective.by_example, by_row.split(sizes), split_batch(joined, sizes))
    return [RowLosses(losses.sums.cpu(), losses.counts.cpu()) for losses in by_example]
