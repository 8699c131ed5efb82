"""Finds the bases U and V of subspace adapters (see `subspace_layers`). One replica does this before the first step.

1. It records about 512 tokens in each layer, and only those that predict a label. Bases from prompt tokens learn far
   less (TREC: 55 % against 78 %).
2. It computes candidates for each layer's U and V, from the SVD of its gradient, its weight or its activations.
3. It divides the budget of trained parameters among the layers.
4. It scales U, so that the same learning rate suits any model.

A run keeps its bases: new ones gain little, and every replica would need another file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from zoray.data.base import Task, WeightedBatch
from zoray.errors import ModelError
from zoray.model.forward.batch import Batch, predicts_label
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import linear_shape, replaced_forwards
from zoray.model.forward.self_check.loss import find_loss
from zoray.model.weights.outputs import moved
from zoray.schema.trainables import MAX_SUBSPACE_RANK, SubspaceConfig
from zoray.shards.blocks import text_blocks
from zoray.spsa.methods.base import TARGET_SLOPE
from zoray.step.trainables.subspace_layers import Bases, add_subspaces, remove_subspaces, subspaces_of
from zoray.step.trainables.targets import adaptable_layers
from zoray.system import pulse
from zoray.system.progress import expect_forwards

_MIN_EXAMPLES = 64
"""Fewest examples that the bases come from."""

SCALE_EXAMPLES = 32
"""Number of other examples, on which their scale is measured."""

_BATCH_SIZE = 2

_MAX_TOTAL_TOKENS = 64 * 512
"""Token budget of the examples, because other replicas wait for the bases. `_MIN_EXAMPLES` overrides it."""

_MAX_EXTRA_ROUNDS = 7
"""Most rounds of further sampling, if too few completions differ in their rewards."""

_EPSILON = 0.1
"""Size of the perturbations that measure the scale."""


_RIDGE = 1e-4
"""Share of the inputs' variance above which whitening shrinks a direction."""

_NEGLIGIBLE = 1e-4
"""Share of the largest singular value below which others are dropped."""

TOKENS_PER_EXAMPLE = 8
"""The most tokens that are recorded of one example."""

TOKENS_PER_LAYER = 512
"""Number of tokens that memory is reserved for. The number of examples is chosen to fill it."""


@torch.no_grad()
def find_bases(model: Any, task: Task[Any], settings: SubspaceConfig, seed: int) -> Bases:
    """Return the scaled bases for a frozen model.

    Raises:
        ModelError: No layer can have an adapter.
        DataError: The examples give no gradient.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        count = count_basis_examples(task, settings)
        ids = np.resize(torch.randperm(task.train_size).numpy(), count + SCALE_EXAMPLES)  # few examples are repeated
        examples = _batches(model, task, ids[:count])
        scale_examples = _batches(model, task, ids[count:])
        if settings.bases == "gradient":
            _add_examples_with_gradient(examples, model, task, count)
        last_batch, _ = examples[-1]
        loss = find_loss(model, last_batch)
        layers = output_projections(model, last_batch)
        expect_forwards(len(examples), until=0.8)
        candidates = _find_candidates(loss, task, layers, examples, settings, count)
        ranks = allocate_ranks({name: layer.worth for name, layer in candidates.items()}, settings.numbers)
        bases = {}
        for name, rank in ranks.items():
            bases[f"{name}.U"] = candidates[name].u[:, :rank]
            bases[f"{name}.V"] = candidates[name].v[:rank]
        expect_forwards(2 * len(scale_examples))
        slope = typical_slope(loss, task, bases, scale_examples)
    if not 0 < slope < torch.inf:
        raise task.no_gradient()
    for name in ranks:
        bases[f"{name}.U"] = bases[f"{name}.U"] * (TARGET_SLOPE / slope)
    return {key: basis.contiguous() for key, basis in bases.items()}


def count_basis_examples(task: Task[Any], settings: SubspaceConfig) -> int:
    """Return how many examples the bases come from: 64, or up to 512 with `bases: gradient` and short targets."""
    if settings.bases != "gradient" or not task.settings.has_targets:
        return _MIN_EXAMPLES
    ids = task.first(0, _MIN_EXAMPLES)
    recorded_tokens = int(predicts_label(task.batch(ids)).sum(1).clamp(1, TOKENS_PER_EXAMPLE).sum())
    fit_in_memory = TOKENS_PER_LAYER * len(ids) // recorded_tokens
    fit_in_time = int(_MAX_TOTAL_TOKENS / task.tokens_per_example)
    count = min(fit_in_memory, fit_in_time, task.train_size - SCALE_EXAMPLES)
    return max(_MIN_EXAMPLES, count - count % _BATCH_SIZE)


def _batches(model: Any, task: Task[Any], ids: Any) -> list[WeightedBatch]:
    """Return the examples on the model's device."""
    batches = task.gradient_batches(model, ids, _BATCH_SIZE)
    return [(moved(batch, model.device), weights) for batch, weights in batches]


def _add_examples_with_gradient(examples: list[WeightedBatch], model: Any, task: Task[Any], count: int) -> None:
    """Sample until a quarter of `count` examples have a gradient. Where rewards are rare, most have a weight of 0."""
    for _ in range(_MAX_EXTRA_ROUNDS):
        with_gradient = sum(len(weights) for _, weights in examples if weights.any())
        if with_gradient >= count // 4:
            return
        examples.extend(_batches(model, task, torch.randint(task.train_size, (count,)).numpy()))


# 1. Recording


def output_projections(model: Any, batch: Batch) -> dict[str, nn.Module]:
    """Return the last linear layer of each upper attention and MLP: `o_proj` and `down_proj` in a Llama.

    A forward pass on `batch` shows which layers run last.

    Raises:
        ModelError: There is none.
    """
    hidden_size = model.config.get_text_config().hidden_size
    upper_modules = {module for block in _upper_blocks(model) for module in block.modules()}
    last_by_parent: dict[str, tuple[str, nn.Module]] = {}

    def note_call(name: str, layer: nn.Module, _: Any, output: torch.Tensor) -> None:
        if output.shape[:-1].numel() == batch["input_ids"].numel():  # an expert gets only some of the tokens
            last_by_parent[name.rpartition(".")[0]] = (name, layer)

    projections = {
        name: layer
        for name, layer in model.named_modules()
        if layer in upper_modules and (shape := linear_shape(layer)) and shape[0] == hidden_size
    }
    adaptable = {name: layer for name, layer in adaptable_layers(model).items() if name in projections}
    with ExitStack() as hooks:
        for name, layer in (adaptable or projections).items():  # Mamba has only projections that peft refuses
            hooks.enter_context(layer.register_forward_hook(partial(note_call, name)))
        ModelLoss(model).run(batch)
    if not last_by_parent:
        what = f"{type(model).__name__} has no transformer block with a linear layer that can be adapted."
        raise ModelError(what, where="trainable", advice="Use trainable: lora with optimizer: adamw.")
    return dict(last_by_parent.values())


def record_tokens(
    loss: ModelLoss,
    task: Task[Any],
    layers: Mapping[str, nn.Module],
    examples: Sequence[WeightedBatch],
    *,
    backward: bool,
) -> dict[str, torch.Tensor]:
    """Return each layer's outputs and inputs side by side, bfloat16 (tokens, out + in).

    With `backward`, it records the gradients of the outputs in their place. Of a long completion it then takes the
    tokens that add most to the weight's gradient.
    """
    recorded: dict[str, torch.Tensor] = {}

    def record(name: str, inputs: torch.Tensor, outputs: torch.Tensor) -> None:
        # `batch` is the current one of the loop below.
        rows = _select_tokens(batch, inputs, outputs, by_size=backward)
        if not len(rows) or not rows.isfinite().all():
            return
        width = rows.shape[1]
        if name not in recorded:  # reserve room: thousands of small tensors would fragment the heap
            recorded[name] = torch.empty(TOKENS_PER_LAYER, width, dtype=torch.bfloat16)[:0]
        start = len(recorded[name])
        recorded[name].resize_(start + len(rows), width)
        recorded[name][start:] = rows

    def on_forward(name: str, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: Any) -> None:
        if not backward:
            record(name, inputs[0], output)
        elif output.requires_grad:
            output.register_hook(partial(record, name, inputs[0].detach()))

    with ExitStack() as hooks:
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_hook(partial(on_forward, name)))
        for batch, weights in examples:
            if not backward:
                loss(batch)
            elif weights.any():
                with _gradient_checkpointing(loss.model):
                    losses: Any = task.objective.by_example(loss(batch), batch).sums
                    losses.backward(weights.to(losses))
    return recorded


def _select_tokens(batch: Batch, inputs: torch.Tensor, outputs: torch.Tensor, *, by_size: bool) -> torch.Tensor:
    """Return outputs and inputs (tokens, out + in) of the tokens that predict a label, or `by_size` the largest."""
    inputs = inputs.reshape(*batch["labels"].shape, -1).float()
    outputs = outputs.reshape(*batch["labels"].shape, -1).float()
    sizes = inputs.norm(dim=2) * outputs.norm(dim=2) if by_size else 1.0
    importance = predicts_label(batch) * sizes
    top, positions = importance.topk(min(TOKENS_PER_EXAMPLE, importance.shape[1]))
    selected = [tensor.take_along_dim(positions[..., None], 1)[top > 0] for tensor in (outputs, inputs)]
    return torch.cat(selected, 1)


def _upper_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the upper half of the blocks. Adapters in lower ones do not help, and double the backward pass."""
    blocks = text_blocks(model)
    return blocks[len(blocks) // 2 :]


@contextmanager
def _gradient_checkpointing(model: Any) -> Iterator[None]:
    """Let the upper blocks of a frozen model run backward, with one block's activations in memory at a time."""

    def checkpointed(forward: Any, hidden: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        # transformers' own checkpointing needs training mode, and so dropout.
        return checkpoint(partial(forward, **kwargs), hidden.requires_grad_(), *args, use_reentrant=True)

    forwards = {block: partial(checkpointed, block.forward) for block in _upper_blocks(model)}
    with torch.enable_grad(), replaced_forwards(forwards):
        yield


# 2. Candidates


class Candidates(NamedTuple):
    """Columns for U (out, n) and rows for V (n, in), the best first, and how much each pair is worth (n,)."""

    u: torch.Tensor
    v: torch.Tensor
    worth: torch.Tensor


def _find_candidates(
    loss: ModelLoss,
    task: Task[Any],
    layers: Mapping[str, nn.Module],
    examples: Sequence[WeightedBatch],
    settings: SubspaceConfig,
    count: int,
) -> dict[str, Candidates]:
    candidates = {}
    for name, recorded in record_tokens(loss, task, layers, examples, backward=settings.bases == "gradient").items():
        pulse.advance()  # beside a GPU, the CPU's time does not count as progress
        shape = linear_shape(layers[name])
        assert shape is not None
        out_features, in_features = shape
        outputs = recorded[:, :out_features].float()  # or their gradients
        inputs = recorded[:, out_features:].float()
        if settings.bases == "gradient":
            candidates[name] = from_gradient(inputs, outputs, count / settings.numbers)
        else:
            weight = _dense_weight(layers[name], in_features, loss.model) if settings.bases == "weights" else None
            candidates[name] = from_forward(inputs, outputs, weight)
    return candidates


def _dense_weight(layer: nn.Module, in_features: int, model: Any) -> torch.Tensor:
    """Return a layer's matrix (out, in), from its outputs for unit vectors. That works with any quantization."""
    indices = torch.arange(in_features, device=model.device)
    columns = []
    for chunk in torch.split(indices, 1024):
        unit_vectors = (chunk[:, None] == indices).to(model.dtype)
        outputs = layer(unit_vectors)
        bias = layer(torch.zeros_like(unit_vectors[:1]))
        columns.append((outputs - bias).float().cpu())
    return torch.cat(columns).t()


def from_gradient(inputs: torch.Tensor, grads: torch.Tensor, examples_per_parameter: float) -> Candidates:
    """Return the singular vectors of the weight's gradient grads^T inputs, after whitening the inputs.

    The plain gradient lies mostly along what all inputs have in common, so its singular vectors move all predictions
    alike. Whitening brings out what tells examples apart. It works on a tokens x tokens matrix, however wide the layer.

    Args:
        inputs: Inputs of the layer, (tokens, in).
        grads: Gradients of its outputs, (tokens, out).
        examples_per_parameter: Number of recorded examples, divided by the trained parameters of all layers.
    """
    # Weight each token by its gradient norm. The product grads^T inputs stays the same.
    grad_norms = grads.norm(dim=1, keepdim=True)
    inputs = inputs * grad_norms
    grads = grads / grad_norms

    eigenvalues, eigenvectors = torch.linalg.eigh((inputs @ inputs.t()).double())
    variances = eigenvalues.float().clamp(0)
    axes = eigenvectors.float()
    damped = variances + _RIDGE * variances.sum()
    u, singular_values, _ = _truncated_svd(grads.t() @ axes * (variances / damped).sqrt())
    v = functional.normalize((grads @ u).t() @ (axes / damped) @ axes.t() @ inputs, eps=1e-30)

    # Scale V so that all its rows give outputs of one size.
    output_norms = (inputs @ v.t()).norm(dim=0)
    v *= output_norms.min() / output_norms[:, None]
    # Scale U so that each trained parameter changes the loss about as much as any other.
    effect = ((grads @ u).square().t() @ (inputs @ v.t()).square()).mean(1)
    return Candidates(u / (effect / examples_per_parameter).sqrt(), v, singular_values.square())


def from_forward(inputs: torch.Tensor, outputs: torch.Tensor, weight: torch.Tensor | None) -> Candidates:
    """Return the singular vectors of the weight (out, in); without one, those of outputs^T inputs."""
    u, _, v = _truncated_svd(outputs.t() @ inputs if weight is None else weight)
    # An entry of 1 in R changes the layer's output by a tenth.
    u = 0.1 * u * outputs.norm() / len(outputs) ** 0.5
    v = v / (inputs @ v).square().mean(0).sqrt()
    return Candidates(u, v.t(), worth=torch.ones(u.shape[1]))  # without a gradient, all are worth the same


def _truncated_svd(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return left vectors (rows, n), singular values (n,) and right vectors (columns, n), but no negligible ones."""
    u, values, v = torch.svd_lowrank(matrix, min(2 * MAX_SUBSPACE_RANK, *matrix.shape), niter=4)
    count = min(MAX_SUBSPACE_RANK, int((values > _NEGLIGIBLE * values[0]).sum()))
    return u[:, :count], values[:count], v[:, :count]


# 3. Ranks, and 4. scale


def allocate_ranks(worth: Mapping[str, torch.Tensor], numbers: int) -> Counter[str]:
    """Return the rank of each layer's adapter, chosen greedily by worth per trained parameter.

    Args:
        worth: Gain of each further rank, by layer. From rank r to r + 1 costs 2 r + 1 parameters.
        numbers: Budget of trained parameters.
    """
    offers = []
    for name, gains in worth.items():
        offers += [(gain / (2 * rank + 1), name) for rank, gain in enumerate(gains.tolist())]
    ranks = Counter[str]()
    for gain_per_parameter, name in sorted(offers, reverse=True):
        cost = 2 * ranks[name] + 1
        if gain_per_parameter > 0 and cost <= numbers:
            numbers -= cost
            ranks[name] += 1
    return ranks


def typical_slope(loss: ModelLoss, task: Task[Any], bases: Bases, examples: Sequence[WeightedBatch]) -> float:
    """Return the RMS slope along random signs of a token's loss, or with rewards of a whole completion's."""
    add_subspaces(loss.model, bases)
    matrices = [adapter.R.weight for adapter in subspaces_of(loss.model).values()]
    squared_slopes = []
    for batch, _ in examples:
        directions = [torch.randn(matrix.shape).sign() for matrix in matrices]
        sides = []
        for distance in (_EPSILON, -_EPSILON):
            for matrix, direction in zip(matrices, directions, strict=True):
                matrix.copy_(distance * direction)
            sides.append(task.objective.by_example(loss(batch), batch))
        plus, minus = sides
        tokens = plus.counts.clamp(1) if task.settings.has_targets else 1
        squared_slopes.append(((plus.sums - minus.sums) / (2 * _EPSILON)).square() / tokens)
    remove_subspaces(loss.model)
    return float(torch.cat(squared_slopes).mean().sqrt())
