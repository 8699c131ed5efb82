"""Finds the bases U and V of subspace adapters (`zoray.trainables.subspace_layers`).

One replica does this before the first step. In each layer it records up to about 512 tokens that predict a label. From
these it computes candidates for U and V, shares the trained numbers among the layers, and scales U.

Prompt tokens are not recorded: bases from them learn far less (TREC: 55 % against 78 %). A run keeps its bases: new
ones gain little, and every replica would need another file.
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
from zoray.forward.loss import IGNORED, Batch
from zoray.forward.model_loss import ModelLoss
from zoray.forward.perturbed_model import replaced_forwards
from zoray.forward.proof import find_loss
from zoray.forward.rows import blocks_of
from zoray.models.linear import linear_shape
from zoray.models.outputs import moved
from zoray.schema import SubspaceConfig
from zoray.schema.trainables import MAX_SUBSPACE_RANK
from zoray.trainables.subspace_layers import Bases, add_subspaces, remove_subspaces, subspaces_of

_MIN_EXAMPLES, SCALE_EXAMPLES = 64, 32
"""The bases come from at least 64 examples. Their scale is measured on 32 others."""

_ROWS, _TOKENS = 2, 8
"""Examples that run together, and the most tokens that are recorded of each."""

_MAX_BASIS_TOKENS = 64 * 512
"""Token budget of the examples, because other replicas wait for the bases. 64 examples are always taken."""

_MORE_DRAWS = 7
"""How often more answers are sampled if too few of them differ in their rewards."""

_RIDGE = 1e-4
"""Whitening shrinks the directions that have more than this share of the inputs' variance."""

_EPSILON = 0.1
"""Size of the perturbations that measure the scale."""

_SLOPE = 100.0
"""What `_typical_slope` gives after scaling. It makes epsilon and learning rates as small as those of all weights."""


class _Candidates(NamedTuple):
    """Columns for U (out, n) and rows for V (n, in), the best first, and how much each pair is worth (n,)."""

    u: torch.Tensor
    v: torch.Tensor
    worth: torch.Tensor


@torch.no_grad()
def find_bases(model: Any, task: Task, settings: SubspaceConfig, seed: int) -> Bases:
    """The bases for a frozen model. They are scaled so that the same learning rate suits any model.

    Raises:
        ModelError: no layer can have an adapter.
        DataError: the examples give no gradient.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        count = count_basis_examples(task, settings)
        order = np.resize(torch.randperm(task.train_size).numpy(), count + SCALE_EXAMPLES)
        examples, for_scale = (_batches(model, task, ids) for ids in np.split(order, [count]))
        for _ in range(_MORE_DRAWS if settings.bases == "gradient" else 0):
            # Where rewards are rare, most answers have a weight of 0.
            if sum(len(weights) for _, weights in examples if weights.any()) < count // 4:
                examples += _batches(model, task, torch.randint(task.train_size, (count,)).numpy())
        run, layers = find_loss(model, examples[-1][0]), _output_layers(model, examples[-1][0])
        found = {}
        for name, recorded in _record(run, task, layers, examples, backward=settings.bases == "gradient").items():
            y, x = (each.float() for each in torch.split(recorded, list(linear_shape(layers[name]) or ()), 1))
            if settings.bases == "gradient":
                found[name] = _from_gradient(x, y, count / settings.numbers)
            else:
                found[name] = _from_forward(x, y, _weight(layers[name], model) if settings.bases == "weights" else None)
        bases: dict[str, torch.Tensor] = {}
        for name, rank in allocate_ranks({name: each.worth for name, each in found.items()}, settings.numbers).items():
            bases |= {f"{name}.U": found[name].u[:, :rank], f"{name}.V": found[name].v[:rank]}
        slope = _typical_slope(run, task, bases, for_scale)
    if not 0 < slope < torch.inf:
        raise task.no_gradient()
    return {key: (each * (_SLOPE / slope) if key.endswith(".U") else each).contiguous() for key, each in bases.items()}


def count_basis_examples(task: Task, settings: SubspaceConfig) -> int:
    """How many examples the bases come from: 64, or up to 512 with `bases: gradient` and short answers."""
    if settings.bases != "gradient" or not task.settings.has_targets:
        return _MIN_EXAMPLES
    ids = task.first(0, _MIN_EXAMPLES)
    recorded = int(_predicts_label(task.batch(ids)).sum(1).clamp(1, _TOKENS).sum())
    fit_in_memory = _MIN_EXAMPLES * _TOKENS * len(ids) // recorded  # the memory that 64 long answers take
    count = min(fit_in_memory, int(_MAX_BASIS_TOKENS / task.tokens_per_example), task.train_size - SCALE_EXAMPLES)
    return max(_MIN_EXAMPLES, count - count % _ROWS)


def allocate_ranks(worth: Mapping[str, torch.Tensor], numbers: int) -> Counter[str]:
    """The rank of each layer's adapter, within a budget of trained numbers. From rank r to r + 1 costs 2 r + 1."""
    offers = [(value / (2 * rank + 1), name) for name in worth for rank, value in enumerate(worth[name].tolist())]
    ranks = Counter[str]()
    for value, name in sorted(offers, reverse=True):
        if value > 0 and (cost := 2 * ranks[name] + 1) <= numbers:
            numbers -= cost
            ranks[name] += 1
    return ranks


def _batches(model: Any, task: Task, ids: Any) -> list[WeightedBatch]:
    """Examples on the model's device."""
    batches = task.gradient_batches(model, ids, _ROWS)
    return [(moved(batch, model.device), weights) for batch, weights in batches]


def _predicts_label(batch: Batch) -> torch.Tensor:
    """Whether the next token is a label, bool (rows, width)."""
    return functional.pad(batch["labels"][:, 1:] != IGNORED, (0, 1))


def _upper_blocks(model: nn.Module) -> list[nn.Module]:
    """The blocks that get adapters: the upper half. Lower ones did not help, and would double the backward pass."""
    blocks = blocks_of(model.get_decoder())  # type: ignore[operator]
    return blocks[len(blocks) // 2 :]


def _output_layers(model: Any, batch: Batch) -> dict[str, nn.Module]:
    """The last linear layer of each attention and each MLP in the upper blocks: `o_proj` and `down_proj` in a Llama."""
    last, width = {}, model.config.get_text_config().hidden_size
    upper = {module for block in _upper_blocks(model) for module in block.modules()}

    def note(name: str, layer: nn.Module, _: Any, output: torch.Tensor) -> None:
        if output.shape[:-1].numel() == batch["input_ids"].numel():  # an expert gets only some of the tokens
            last[name.rpartition(".")[0]] = name, layer

    with ExitStack() as hooks:
        for name, layer in model.named_modules():
            if (shape := linear_shape(layer)) and shape[0] == width and layer in upper:
                hooks.enter_context(layer.register_forward_hook(partial(note, name)))
        ModelLoss(model).run(batch)
    if not last:
        what = f"{type(model).__name__} has none of transformers' blocks with a linear layer, to adapt."
        raise ModelError(what, where="trainable", advice="Use trainable: full or lora.")
    return dict(last.values())


def _record(
    run: ModelLoss, task: Task, layers: Mapping[str, nn.Module], examples: Sequence[WeightedBatch], *, backward: bool
) -> dict[str, torch.Tensor]:
    """Each layer's outputs and inputs (tokens, out + in) at the tokens that predict a label.

    With `backward`, it records output gradients instead of outputs. Of a long answer it then takes the tokens that add
    most to the gradient.
    """
    recorded: dict[str, torch.Tensor] = {}

    def keep(name: str, x: torch.Tensor, y: torch.Tensor) -> None:
        x, y = (each.reshape(*batch["labels"].shape, -1).float() for each in (x, y))
        importance = _predicts_label(batch) * (x.norm(dim=2) * y.norm(dim=2) if backward else 1.0)
        values, places = importance.topk(min(_TOKENS, importance.shape[1]))
        new = torch.cat([each.take_along_dim(places[..., None], 1)[values > 0] for each in (y, x)], 1)
        if len(new) and new.isfinite().all():
            if name not in recorded:  # reserve room: thousands of small tensors would fragment the heap
                recorded[name] = torch.empty(_MIN_EXAMPLES * _TOKENS, new.shape[1], dtype=torch.bfloat16)[:0]
            recorded[name].resize_(len(recorded[name]) + len(new), new.shape[1])[-len(new) :] = new

    def watch(name: str, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: Any) -> None:
        if not backward:
            keep(name, inputs[0], output)
        elif output.requires_grad:
            output.register_hook(partial(keep, name, inputs[0].detach()))

    with ExitStack() as hooks:
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_hook(partial(watch, name)))
        for batch, weights in examples:
            if not backward:
                run(batch)
            elif weights.any():
                with _gradients_block_by_block(run.model):
                    losses: Any = task.objective.by_example(run(batch), batch).sums
                    losses.backward(weights.to(losses))
    return recorded


@contextmanager
def _gradients_block_by_block(model: Any) -> Iterator[None]:
    """Let a frozen model run backwards. Only one block has its activations in memory at a time."""

    def recomputed(forward: Any, hidden: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        # transformers' own checkpointing needs training mode, and so dropout.
        return checkpoint(partial(forward, **kwargs), hidden.requires_grad_(), *args, use_reentrant=True)

    forwards = {block: partial(recomputed, block.forward) for block in _upper_blocks(model)}
    with torch.enable_grad(), replaced_forwards(forwards):
        yield


def _from_gradient(x: torch.Tensor, d: torch.Tensor, examples_per_number: float) -> _Candidates:
    """The singular vectors of the gradient d^T x, with whitened inputs x (tokens, in). d is (tokens, out).

    The plain gradient lies mostly along what all inputs have in common, so its singular vectors move all answers alike.
    Whitening brings out what tells examples apart. It works on a tokens x tokens matrix, however wide the layer is.
    """
    size = d.norm(dim=1, keepdim=True)
    x, d = x * size, d / size  # weights each token by its gradient norm; d^T x is unchanged
    variances, axes = (each.float() for each in torch.linalg.eigh((x @ x.t()).double()))
    variances = variances.clamp(0)
    damped = variances + _RIDGE * variances.sum()
    u, values, _ = _truncated_svd(d.t() @ axes * (variances / damped).sqrt())
    v = functional.normalize((d @ u).t() @ (axes / damped) @ axes.t() @ x, eps=1e-30)
    v *= (reach := (x @ v.t()).norm(dim=0)).min() / reach[:, None]  # all rows of V give outputs of one size
    # Each trained number changes the loss about as much as any other.
    effect = ((d @ u).square().t() @ (x @ v.t()).square()).mean(1)
    return _Candidates(u / (effect / examples_per_number).sqrt(), v, values.square())


def _from_forward(x: torch.Tensor, y: torch.Tensor, weight: torch.Tensor | None) -> _Candidates:
    """The singular vectors of the weight; without one, those of y^T x, with inputs x and outputs y of tokens."""
    u, _, v = _truncated_svd(y.t() @ x if weight is None else weight)
    # A trained number of 1 changes the output by a tenth. Without a gradient, all layers are worth the same.
    u, v = 0.1 * u * y.norm() / len(y) ** 0.5, v / (x @ v).square().mean(0).sqrt()
    return _Candidates(u, v.t(), torch.ones(u.shape[1]))


def _truncated_svd(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Left vectors (rows, n), singular values (n,) and right vectors (columns, n), without negligible ones."""
    u, values, v = torch.svd_lowrank(matrix, min(2 * MAX_SUBSPACE_RANK, *matrix.shape), niter=4)
    count = min(MAX_SUBSPACE_RANK, int((values > 1e-4 * values[0]).sum()))
    return u[:, :count], values[:count], v[:, :count]


def _weight(layer: nn.Module, model: Any) -> torch.Tensor:
    """A layer's matrix (out, in), from its outputs for unit vectors. So it may be stored in any format."""
    _, width = linear_shape(layer) or (0, 0)
    places = torch.arange(width, device=model.device)
    units = ((some[:, None] == places).to(model.dtype) for some in torch.split(places, 1024))
    return torch.cat([(layer(each) - layer(0 * each[:1])).float().cpu() for each in units]).t()


def _typical_slope(run: ModelLoss, task: Task, bases: Bases, examples: Sequence[WeightedBatch]) -> float:
    """Root mean square slope of a token's loss along random signs; with rewards, of a whole answer's loss."""
    add_subspaces(run.model, bases)
    matrices, squares = [core.R.weight for core in subspaces_of(run.model).values()], []
    for batch, _ in examples:
        signs, sides = [torch.randn(each.shape).sign() for each in matrices], []
        for distance in (_EPSILON, -_EPSILON):
            for matrix, direction in zip(matrices, signs, strict=True):
                matrix.copy_(distance * direction)
            sides.append(task.objective.by_example(run(batch), batch))
        tokens = sides[0].counts.clamp(1) if task.settings.has_targets else 1
        squares.append(((sides[0].sums - sides[1].sums) / (2 * _EPSILON)).square() / tokens)
    remove_subspaces(run.model)
    return float(torch.cat(squares).mean().sqrt())
