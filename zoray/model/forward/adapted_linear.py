"""The one forward of a linear layer with a LoRA adapter. `adapters.adapt` installs it.

| in | it computes |
|---|---|
| a backward pass | the base and the adapter's term in one output. The adapter's gradients go straight to their taps |
| that run's evaluations and samples | the same, without gradients |
| any other forward | what `peft` does, by calls of its submodules, to which SPSA adds its perturbation (`layers`) |

`peft` and autograd would make half a dozen tensors of a layer's full width for an adapter of a few columns.
"""

from __future__ import annotations

from typing import Any

import torch
from peft.tuners.lora.layer import Linear
from torch.nn import functional

from zoray.model.forward.lean import as_rows, direct, origin_of
from zoray.model.forward.linear import FEW_ROWS, linear
from zoray.model.forward.modules import linear_weight
from zoray.system import pulse

_ADAPTERS = ["default"]


class AdaptedLinear(Linear):
    """`peft`'s layer with another forward. Sampling calls it for each token, so it looks little up.

    Attributes:
        fusing: The `adapters.Fusing` of its model.
    """

    fusing: Any

    def forward(self, x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        """Return x W^T + bias + scaling (x A^T) B^T."""
        if self in self.fusing.layers:
            return self._fused(x)
        is_off = self._disable_adapters or self.merged_adapters or self.active_adapters != _ADAPTERS
        if is_off or args or kwargs or self.training or self.lora_variant or list(self.r) != _ADAPTERS:
            return super().forward(x, *args, **kwargs)
        base, down, up = self._parts()
        if x.dtype != down._parameters["weight"].dtype:
            return super().forward(x)
        result = base(x)
        scaling = self.scaling["default"]
        term = up(down(x))
        total = result + (term if scaling == 1 else term * scaling)
        return total if total.dtype == result.dtype else total.to(result.dtype)

    def _parts(self) -> tuple[Any, Any, Any]:
        modules: Any = self._modules
        return modules["base_layer"], modules["lora_A"]._modules["default"], modules["lora_B"]._modules["default"]

    def _fused(self, x: torch.Tensor) -> torch.Tensor:
        """Read the submodules' weights without calling them, so the weight store must hold the whole block."""
        base, first, second = self._parts()
        weight = linear_weight(base)
        bias = base._parameters.get("bias")
        down = first._parameters["weight"]
        up = second._parameters["weight"]
        scaling = 0.0 if self._disable_adapters else float(self.scaling["default"])
        if torch.is_grad_enabled():
            taps = self.fusing.taps
            anchor, own = (None, (None, None)) if taps is None else (taps.anchor, (taps.get(down), taps.get(up)))
            return _adapted(x, anchor, (origin_of(x), weight, down, up, bias, scaling, own))
        rows = x.reshape(-1, x.shape[-1])
        if scaling:
            outputs = _with_term(rows, weight, bias, *_factors(rows, down, up), scaling)
        else:
            outputs = linear(rows, weight, bias)
        return outputs.view(*x.shape[:-1], outputs.shape[1])


def _factors(x: torch.Tensor, down: torch.Tensor, up: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return A x^T, (rank, tokens), and B^T, (rank, out).

    With the rank as the outer dimension, these thin products are several times faster on a CPU. On a GPU all their
    rows are then aligned, whatever the rank is.
    """
    return functional.linear(down, x), up.t().contiguous() if len(x) > FEW_ROWS else up.t()


def _with_term(
    x: torch.Tensor, weight: torch.Tensor, bias: Any, narrow: torch.Tensor, wide: torch.Tensor, scaling: float
) -> torch.Tensor:
    """Return x W^T + bias + scaling narrow^T wide."""
    if x.is_cpu or bias is not None:
        return linear(x, weight, bias).addmm_(narrow.t(), wide, alpha=scaling)
    # A GPU's large product adds to its output for free, and a thin one would have to read it.
    return torch.mm(narrow.t(), wide).addmm_(x, weight.t(), beta=scaling)


class _Adapted(torch.autograd.Function):
    """Computes what `AdaptedLinear` does, and gives the gradients of A and B to their taps."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, anchor: torch.Tensor | None, others: Any) -> torch.Tensor:
        origin, weight, down, up, bias, scaling, taps = others  # each further argument costs autograd time
        shape = x.shape
        rows = as_rows(x)
        factors = _factors(rows, down, up)
        # Views of the parameters, because a weight store may empty those before the backward pass.
        ctx.save_for_backward(*factors, weight.t(), down.detach(), *origin.inputs)
        origin.rows.users += taps[0] is not None
        ctx.others = origin.rows, shape, scaling, taps
        return _unflatten(_with_term(rows, weight, bias, *factors, scaling), shape)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        pulse.advance()
        narrow, up, weight, down, *inputs = ctx.saved_tensors
        rows, shape, scaling, (down_tap, up_tap) = ctx.others
        delta = as_rows(delta)
        narrow_delta = functional.linear(up.contiguous(), delta)
        if down_tap is not None:
            down_tap.add_later(_sum_over_tokens(narrow_delta, rows.take(inputs)), scaling)
        if up_tap is not None:
            up_tap.add_later(_sum_over_tokens(narrow, delta).t(), scaling)
        if not ctx.needs_input_grad[0]:
            return None, None, None
        return _unflatten(_with_term(delta, weight, None, narrow_delta, down, scaling), shape), None, None


_adapted = direct(_Adapted)


def _unflatten(rows: torch.Tensor, like: torch.Size) -> torch.Tensor:
    """Give new rows the leading sizes of a shape, in place. A model could not change a view of them in place."""
    is_packed = len(like) == 3 and like[0] == 1
    return rows.unsqueeze_(0) if is_packed else rows.resize_(*like[:-1], rows.shape[1])


def _sum_over_tokens(narrow: torch.Tensor, wide: torch.Tensor) -> torch.Tensor:
    """Return narrow @ wide. A sum of thousands of terms may be beyond the range of float16."""
    return narrow.float().mm(wide.float()) if wide.dtype == torch.float16 else narrow.mm(wide)
