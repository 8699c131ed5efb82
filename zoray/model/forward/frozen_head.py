"""A head that is not trained, whose cross entropies and their gradients come from one sweep over the vocabulary.

The gradient of a token's loss by its hidden state is the softmax's mean of the head's rows, less the target's row. That
is known in the forward, so no logits are kept for the backward pass, and none are computed again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from zoray.model.forward.linear import linear
from zoray.model.forward.modules import linear_weight

_SMALLEST_EXPONENT = -60.0
"""Lower limit of a logit less the largest. Far smaller shares would become denormal, and a CPU is slow with those."""

_FUSED_BYTES = 1 << 29
"""Size of the logits that exist at a time on a GPU, where each token has all of its own at once."""


class FrozenHead:
    """The forward of a linear layer that is not trained. `ModelLoss` asks it for the logits of some tokens."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def __call__(self, x: torch.Tensor) -> torch.Tensor:
        return self.of_tokens(x.reshape(-1, x.shape[-1]))(slice(None)).view(*x.shape[:-1], -1)

    def of_tokens(self, x: torch.Tensor, row: torch.Tensor | None = None) -> FrozenLogits:
        bias = self._module._parameters.get("bias")
        return FrozenLogits(x, linear_weight(self._module), None if bias is None else bias.detach())


class FrozenLogits(NamedTuple):
    """The logits x W^T + bias, of which nothing is computed yet."""

    x: torch.Tensor
    weight: torch.Tensor
    bias: torch.Tensor | None

    def __call__(self, part: slice) -> torch.Tensor:
        """Return the logits of a slice of the vocabulary."""
        product: torch.Tensor = _Product.apply(self.x, self.weight[part].to(self.x.dtype))
        return product if self.bias is None else product + self.bias[part]

    def cross_entropies(self, targets: torch.Tensor, temperature: float, width: int) -> torch.Tensor:
        """Return -log p of targets (tokens, 1) in float64, from slices of this width."""
        return self._costs(partial(_in_slices, width), targets, temperature)

    def fused_cross_entropies(self, targets: torch.Tensor, temperature: float, in_float32: bool) -> torch.Tensor:
        """Return -log p of targets (tokens, n) in float64, by a GPU's kernel. No weight is copied for `in_float32`."""
        return self._costs(partial(_in_one_pass, in_float32), targets, temperature)

    def _costs(self, sweep: Callable[..., _Sums], targets: torch.Tensor, temperature: float) -> torch.Tensor:
        x = self.x if torch.is_grad_enabled() else self.x.detach()
        costs: torch.Tensor = _CrossEntropies.apply(x, self, sweep, targets, temperature)
        return costs


class _Product(torch.autograd.Function):
    """Computes x W^T."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(weight)
        return linear(x, weight)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, None]:
        (weight,) = ctx.saved_tensors
        return linear(delta, weight.t()), None


class _Sums(NamedTuple):
    """What a sweep over the vocabulary gives for each token. A *term* is exp(logit - largest).

    The term of the first target stays out of the sums. Otherwise the gradient of a likely token would be the small
    difference of two rounded vectors.

    Attributes:
        at_targets: The targets' logits, (tokens, targets).
        largest: The largest logit, (tokens, 1).
        others: The sum of the terms, float64 (tokens, 1).
        rows: The sum of the head's rows times their terms, (tokens, features), if a gradient is needed.
    """

    at_targets: torch.Tensor
    largest: torch.Tensor
    others: torch.Tensor
    rows: torch.Tensor | None


def _in_slices(width: int, head: FrozenLogits, targets: torch.Tensor, temperature: float, with_rows: bool) -> _Sums:
    """Add up the terms relative to the largest logit so far, as flash attention does. A token has one target."""
    x = head.x
    largest = x.new_full((len(x), 1), torch.finfo(torch.float32).min, dtype=torch.float32)
    at_targets = torch.zeros_like(largest)
    others = torch.zeros_like(largest, dtype=torch.float64)
    rows = torch.zeros_like(x, dtype=torch.float32) if with_rows else None
    for start in range(0, len(head.weight), width):
        weight = head.weight[start : start + width].to(x.dtype)
        bias = None if head.bias is None else head.bias[start : start + width].to(x.dtype)
        logits = linear(x, weight, bias).float()
        if temperature != 1:
            logits /= temperature
        columns = (targets - start).clamp(0, len(weight) - 1)
        is_inside = columns == targets - start
        at_targets = logits.gather(1, columns).where(is_inside, at_targets)
        before = largest
        largest = torch.maximum(before, logits.amax(1, keepdim=True))
        shrinking = (before - largest).clamp_(min=_SMALLEST_EXPONENT).exp_()
        terms = logits.sub_(largest).clamp_(min=_SMALLEST_EXPONENT).exp_()
        terms.scatter_(1, columns, terms.gather(1, columns).masked_fill_(is_inside, 0))
        others = others * shrinking + terms.sum(1, keepdim=True)
        if rows is not None:
            rows = torch.addcmul(linear(terms.to(x.dtype), weight.t()), rows, shrinking)
        del weight, logits, terms  # or they stay while those of the next slice are made
    return _Sums(at_targets, largest, others, rows)


def _in_one_pass(
    in_float32: bool, head: FrozenLogits, targets: torch.Tensor, temperature: float, with_rows: bool
) -> _Sums:
    """Compute all logits of as many tokens as fit, and let one kernel turn them into terms."""
    from zoray.model.forward.softmax_kernel import softmax_terms

    x, weight, bias = head
    dtype = torch.float32 if in_float32 else x.dtype
    count = max(1, -(-len(x) * len(weight) * dtype.itemsize // _FUSED_BYTES))
    at_targets, sums, rows = [], [], []
    for inputs, own in zip(x.tensor_split(count), targets.tensor_split(count), strict=True):
        logits = inputs @ weight.t() if dtype == x.dtype else torch.mm(inputs, weight.t(), out_dtype=dtype)
        if bias is not None:
            logits += bias
        at_targets.append(logits.gather(1, own))
        terms = None
        if with_rows:
            terms = logits if dtype == x.dtype else torch.empty_like(logits, dtype=x.dtype)
        sums.append(softmax_terms(logits, own[:, 0], temperature, terms))
        if terms is not None:
            rows.append(terms @ weight)
        del logits, terms
    largest, others = torch.cat(sums).tensor_split(2, 1)
    scaled = torch.cat(at_targets).float() * (1 / temperature)
    return _Sums(scaled, largest, others.double(), torch.cat(rows) if with_rows else None)


class _CrossEntropies(torch.autograd.Function):
    """Computes the costs of a head's targets from the `_Sums` of a sweep, and keeps only their slopes."""

    @staticmethod
    def forward(
        ctx: Any,
        x: torch.Tensor,
        head: FrozenLogits,
        sweep: Callable[..., _Sums],
        targets: torch.Tensor,
        temperature: float,
    ) -> torch.Tensor:
        at_targets, largest, others, rows = sweep(head, targets, temperature, ctx.needs_input_grad[0])
        margins = at_targets.double() - largest
        total = others + margins[:, :1].exp()
        if rows is not None:
            of_targets = head.weight[targets]  # (tokens, targets, features)
            slopes = rows - others.float() * of_targets[:, 0]
            # A further target's cost differs from the first one's by the difference of their logits.
            differences = None
            if targets.shape[1] > 1:
                differences = (of_targets[:, :1].float() - of_targets[:, 1:]) / temperature
            ctx.save_for_backward(slopes.div_(total.float() * temperature), differences)
            ctx.dtype = x.dtype
        return total.log() - margins

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, None, None, None, None]:
        slopes, differences = ctx.saved_tensors
        gradient = slopes * delta.sum(1, keepdim=True).float()
        if differences is not None:
            gradient += (delta[:, 1:, None].float() * differences).sum(1)
        return gradient.to(ctx.dtype), None, None, None, None
