"""A head that is not trained, whose cross entropies and their gradients come from one sweep over the vocabulary.

The gradient of a token's loss by its hidden state is the softmax's mean of the head's rows, less the target's row. That
is known in the forward, so no logits are kept for the backward pass, and none are computed again.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import nn

from zoray.model.forward.linear import linear
from zoray.model.forward.modules import linear_weight

_SMALLEST_EXPONENT = -60.0
"""Lower limit of a logit less the largest. Far smaller shares would become denormal, and a CPU is slow with those."""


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
        product: torch.Tensor = _Product.apply(self.x, self.weight[part].to(self.x.dtype))  # type: ignore[no-untyped-call]
        return product if self.bias is None else product + self.bias[part]

    def cross_entropies(self, targets: torch.Tensor, temperature: float, width: int) -> torch.Tensor:
        """Return -log p of targets (tokens, 1) in float64, from slices of this width."""
        x = self.x if torch.is_grad_enabled() else self.x.detach()
        costs: torch.Tensor = _CrossEntropies.apply(x, self, targets, temperature, width)  # type: ignore[no-untyped-call]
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


class _CrossEntropies(torch.autograd.Function):
    """Adds up the softmax's terms relative to the largest logit so far, as flash attention does.

    The target's term stays out of the sums. Otherwise the gradient of a likely token would be the small difference of
    two rounded vectors.
    """

    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, head: FrozenLogits, targets: torch.Tensor, temperature: float, width: int
    ) -> torch.Tensor:
        largest = x.new_full((len(x), 1), torch.finfo(torch.float32).min, dtype=torch.float32)
        at_targets = torch.zeros_like(largest)
        others = torch.zeros_like(largest, dtype=torch.float64)
        rows = torch.zeros_like(x, dtype=torch.float32) if ctx.needs_input_grad[0] else None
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
        margins = at_targets.double() - largest
        total = others + margins.exp()
        if rows is not None:
            slopes = rows - others.float() * head.weight[targets[:, 0]]
            ctx.save_for_backward(slopes.div_(total.float() * temperature))
            ctx.dtype = x.dtype
        return total.log() - margins

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor, None, None, None, None]:
        (slopes,) = ctx.saved_tensors
        return (slopes * delta.float()).to(ctx.dtype), None, None, None, None
