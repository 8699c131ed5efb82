"""Which of a GPU's kernels run on this machine, and compute what this model's own operations do.

Each kernel first meets torch's operations on made-up numbers, with its gradient. Only that comparison can be strict:
through all blocks, rounding in 16 bits adds up to several percent. Then the whole model runs with it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from functools import partial
from typing import Any

import torch
from torch.nn import functional

from zoray.errors import reason
from zoray.model.forward import lean
from zoray.model.forward.attention import has_flash_attention
from zoray.model.forward.batch import Batch, batch_device, shorten_rows
from zoray.model.forward.frozen_head import FrozenLogits
from zoray.model.forward.kernels import Kernel, Kernels, fused_norm, fused_swiglu, places_of
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import linear_shape
from zoray.model.forward.packed_rows import RowTree
from zoray.model.forward.packing import PackedLoss
from zoray.model.forward.self_check.questions import result_or_error
from zoray.model.forward.self_check.trials import SHORT_ROW
from zoray.shards.sweeps import Sweeps
from zoray.spsa.directions import shape_of

_ROUNDINGS = 4
"""Relative error that one kernel may have, in roundings of its dtype."""

_THROUGH_MODEL = 0.25
"""Relative error of the hidden states that rounding cannot explain."""

_TOKENS = 4

_ROWS = ([1, 2, 3, 4, 5], [1, 2, 6], [7], [1, 2, 3], [1, 2, 3, 8, 9, 10])
"""Rows that branch off, that share nothing, and that add no node."""

_OTHER_VALUES = "it gives other values than the model's own operations"

Trial = tuple[Callable[..., Any], Callable[..., Any], Sequence[tuple[int, ...]]]
"""A function with a kernel, the same function without it, and the shapes of their inputs."""


def confirm_kernels(losses: ModelLoss, batch: Batch, memory: Sweeps, packs: bool) -> dict[Kernel, str | None]:
    """Return each kernel that the model has a use for, with its fault or None. Warn of the faults.

    All of the replica's processes must call it, and they get the same answer.

    Args:
        packs: Whether the self-check has found that the model can read packed rows.
    """
    model: Any = losses.model
    like = torch.empty(0, dtype=model.dtype, device=batch_device(batch))
    faults: dict[Kernel, str | None] = {Kernel.BUCKETS: None}
    for kernel in Kernel:
        if trials := list(_trials(kernel, losses, like, packs)):
            faults[kernel] = _agreed(memory, _fault_of(partial(_compare_all, trials, like)))
    if faults.get(Kernel.ROTATION) == _OTHER_VALUES:  # some families pair other features, and keep their own RoPE
        del faults[Kernel.ROTATION]

    rows = shorten_rows(batch, SHORT_ROW) if losses.shifted else batch
    ways = [Kernels(model, [kernel]) for kernel, fault in faults.items() if not fault]
    forwards = [partial(result_or_error, partial(_states, losses, rows, way)) for way in (Kernels(), *ways)]
    with torch.no_grad(), memory.forwards():
        expected, *results = memory.sweep_alike(forwards)
    for way, result in zip(ways, results, strict=True):
        (kernel,) = way.names
        faults[kernel] = _agreed(memory, _fault_of(partial(_are_close, result, expected, _THROUGH_MODEL)))
    for fault in dict.fromkeys(filter(None, faults.values())):
        warn_of_fault([kernel for kernel in faults if faults[kernel] == fault], fault)
    return faults


def warn_of_fault(kernels: Sequence[Kernel], fault: str) -> None:
    """Say that the replica goes on without some kernels."""
    text = "passes run more slowly, without the GPU kernels for %s: %s"
    logging.getLogger(__name__).warning(text, ", ".join(kernels), fault)


def _trials(kernel: Kernel, losses: ModelLoss, like: torch.Tensor, packs: bool) -> Iterator[Trial]:
    """Yield a trial for each form in which the model would call a kernel."""
    model: Any = losses.model
    places = places_of(model, kernel)
    if kernel is Kernel.NORM:
        for shape in sorted({shape_of(norm._parameters["weight"]) for norm, _, _ in places}):
            weight = _made_up(shape, like)
            norms = (partial(norm, weight=weight, epsilon=0.1) for norm in (fused_norm, lean.rms_norm))
            yield next(norms), next(norms), [(1, _TOKENS, *shape)]
    elif kernel is Kernel.ACTIVATION:
        for width, _ in sorted({linear_shape(mlp.gate_proj) or (1, 1) for mlp, _, _ in places}):
            yield fused_swiglu, lean.swiglu, [(1, _TOKENS, width)] * 2
    elif kernel is Kernel.ROTATION and (heads := _heads(model)):
        angles = _made_up((1, _TOKENS, heads[0][1] // 2), like).repeat(1, 1, 2)
        for family, name, replacement in places:
            fused, own = (partial(_rotated, way, angles) for way in (replacement, getattr(family, name)))
            yield fused, own, [(2, count, _TOKENS, size) for count, size in heads[:2]]
    elif kernel is Kernel.ATTENTION and packs and (heads := _heads(model)):
        query, key, value = (_made_up((1, count, _TOKENS, size), like) for count, size in heads)
        if has_flash_attention(query, key, value, None):
            for shares in (False, True):
                yield _attention_trial(RowTree(_ROWS, shares), heads, like.device)
    elif kernel is Kernel.LOSS and losses.head is not None:
        for in_float32 in (False, True):
            yield _loss_trial(losses.head.out_features, in_float32, like)


def _heads(model: Any) -> list[tuple[int, int]]:
    """Return the number and the size of the heads of queries, keys and values, or nothing if they are not known."""
    settings = model.config.get_text_config()
    queries = getattr(settings, "num_attention_heads", None)
    if not isinstance(queries, int):
        return []
    size = getattr(settings, "head_dim", None) or getattr(settings, "hidden_size", 0) // queries
    keys = getattr(settings, "num_key_value_heads", None) or queries
    return [(queries, size), (keys, size), (keys, size)] if size and isinstance(keys, int) else []


def _rotated(rotation: Callable[..., Any], angles: torch.Tensor, query: torch.Tensor, key: torch.Tensor) -> Any:
    try:
        return torch.cat(rotation(query, key, angles.cos(), angles.sin()), 1)
    except (TypeError, ValueError, RuntimeError, IndexError):
        if isinstance(rotation, partial):
            raise
        return query.new_full((1,), math.nan) * (query.sum() + key.sum())  # the family's function has another form


def _attention_trial(tree: RowTree, heads: list[tuple[int, int]], device: torch.device) -> Trial:
    fused = tree.in_bucket(device, copies=2)
    by_row = tree.on(device, copies=2)
    nodes = len(by_row.tokens)

    def in_one_call(*inputs: torch.Tensor) -> torch.Tensor:
        padded = (functional.pad(tensor, (0, 0, 0, len(fused.tokens) - nodes)) for tensor in inputs)
        return fused.attend(next(padded), next(padded), next(padded), None)[:, :nodes]

    return in_one_call, partial(by_row.attend, scale=None), [(2, count, nodes, size) for count, size in heads]


def _loss_trial(vocabulary: int, in_float32: bool, like: torch.Tensor) -> Trial:
    weight = _made_up((vocabulary, 8), like)
    targets = torch.tensor([[0, 1], [vocabulary - 1, 0], [vocabulary // 2, 1]]).to(like.device)

    def fused(x: torch.Tensor) -> torch.Tensor:
        return FrozenLogits(x, weight, None).fused_cross_entropies(targets, 2.0, in_float32)

    def plain(x: torch.Tensor) -> torch.Tensor:
        costs = -(x.float() @ weight.float().t() / 2.0).log_softmax(1)
        return costs[torch.arange(len(x), device=x.device)[:, None], targets]

    return fused, plain, [(len(targets), 8)]


def _compare_all(trials: Sequence[Trial], like: torch.Tensor) -> bool:
    """Return whether both functions of each trial have the same outputs and gradients, but for rounding."""

    def with_gradients(function: Callable[..., Any], shapes: Sequence[tuple[int, ...]]) -> list[torch.Tensor]:
        inputs = [_made_up(shape, like, seed).requires_grad_() for seed, shape in enumerate(shapes, 1)]
        outputs = function(*inputs)
        values = outputs.detach().clone()
        return [values, *torch.autograd.grad(outputs, inputs, _made_up(outputs.shape, outputs))]

    allowed = max(1e-4, _ROUNDINGS * torch.finfo(like.dtype).eps)
    with torch.enable_grad():
        return all(
            _are_close(actual, expected, allowed)
            for fused, plain, shapes in trials
            for actual, expected in zip(with_gradients(fused, shapes), with_gradients(plain, shapes), strict=True)
        )


def _made_up(shape: Sequence[int], like: torch.Tensor, seed: int = 0) -> torch.Tensor:
    values = torch.randn(*shape, generator=torch.Generator().manual_seed(seed), device="cpu")
    return values.to(like.device, like.dtype)


def _states(losses: ModelLoss, batch: Batch, kernels: Kernels) -> torch.Tensor:
    """Return the hidden states of the tokens that a label can follow, or a classifier's logits."""
    way = PackedLoss.of(losses) if Kernel.ATTENTION in kernels.names else copy(losses)
    way.kernels = kernels.names
    with kernels.running():
        states = way.states(batch)
    mask = batch.get("attention_mask")
    if mask is None or states.shape[:2] != mask.shape or states.dim() < 3:
        return states
    return states[:, :-1].where((mask[:, 1:] * mask[:, :-1]).bool()[..., None], 0)


def _are_close(actual: torch.Tensor | Exception, expected: torch.Tensor | Exception, allowed: float) -> bool:
    if isinstance(actual, Exception):
        raise actual
    if isinstance(expected, Exception):
        raise expected
    if actual.shape != expected.shape:
        return False
    return bool((actual.float() - expected.float()).norm() <= allowed * expected.float().norm())


def _fault_of(trial: Callable[[], bool]) -> str | None:
    result = result_or_error(trial)
    if isinstance(result, Exception):  # a C compiler or a package that is missing, a size that the kernel lacks, ...
        return f"{type(result).__name__}: {reason(result)}"
    return None if result else _OTHER_VALUES


def _agreed(memory: Sweeps, fault: str | None) -> str | None:
    return next(filter(None, memory.from_all(fault)), None)
