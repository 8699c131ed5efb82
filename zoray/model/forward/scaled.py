"""Linear layers in 4 bits whose scales are trained: W = level(code) * scale, with one scale for a block of weights.

The trained parameter is each scale's relative change, so one learning rate suits all layers. A forward rounds the
changed scales as their format stores them, and the gradient passes the rounding unchanged (straight-through). So a run
evaluates exactly the model that it exports.

A few rows of a weight are dequantized at a time, and the backward pass dequantizes them again.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn

CHANGE = "scale_change"
"""Name of a layer's trained parameter, float32. A scale is its base times 1 + change."""

CODES_PER_ENTRY = 4
"""Codes in the two bytes by which a table of levels is indexed."""

_FORWARD = "zoray_scaled_forward"

_CPU_PIECE = 1 << 20
_GPU_PIECE = 1 << 24
"""Weights that are dequantized at a time, at all points of a pass together."""

_LARGEST_PIECE = 1 << 24


class Codes(NamedTuple):
    """The frozen part of a weight.

    Attributes:
        packed: uint16 (out, in / 4). A row may end in padding.
        zeros: The level that stands for 0 in each block, (out, blocks of a row), or None if that is 0.
        table: The four float32 levels of each value of `packed`, as one complex128: torch looks those up fastest.
    """

    packed: torch.Tensor
    zeros: torch.Tensor | None
    table: torch.Tensor


class ScaledForward(ABC):
    """The forward of a quantized layer. A subclass reads and writes one format.

    It reads the layer's tensors in each call, because a weight store moves them.

    Args:
        shape: (out, in) of the weight.
        block: Number of consecutive weights that share a scale.

    Attributes:
        scale_shape: (out, blocks of a row), or one dimension if a block may go on in the next row.
        is_off: Whether it computes with the base scales.
    """

    scale_shape: tuple[int, ...]

    def __init__(self, layer: Any, shape: tuple[int, int], block: int) -> None:
        self.layer = layer
        self.shape = shape
        self.is_off = False
        self._block = block
        height, width = shape
        self.scale_shape = (math.ceil(height * width / block),) if width % block else (height, width // block)

    @abstractmethod
    def codes(self, device: torch.device) -> Codes:
        """Return the weight without its scales."""

    @abstractmethod
    def base(self, device: torch.device) -> torch.Tensor:
        """Return the base model's scales, float32 in `scale_shape`."""

    @abstractmethod
    def rounded(self, scales: torch.Tensor) -> torch.Tensor:
        """Return what the format makes of these scales."""

    @abstractmethod
    def store(self, scales: torch.Tensor) -> None:
        """Round scales likewise, and put them in the place of the base model's."""

    def install(self) -> None:
        """Become the layer's forward."""
        vars(self.layer).update({"forward": self, _FORWARD: self})

    def __call__(self, x: torch.Tensor) -> torch.Tensor:
        base = self.base(x.device)
        change = getattr(self.layer, CHANGE, None)  # not from `_parameters`: a backward pass puts its tap in front
        return self.product(x, (base if change is None or self.is_off else self.scales(base, change))[None])

    def scales(self, base: torch.Tensor, change: torch.Tensor) -> torch.Tensor:
        """Return the trained scales, rounded."""
        exact = changed(base, change)
        rounded = self.rounded(exact.detach())
        return rounded + (exact - exact.detach()) if exact.requires_grad else rounded

    def product(self, x: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
        """Return x W^T + bias. Each of as many equal parts of x has scales of its own: (parts, *`scale_shape`)."""
        height, width = self.shape
        if width % self._block:
            group = math.gcd(width, self._block)
            scales = scales.repeat_interleave(self._block // group, 1)[:, : height * width // group]
        by_row = scales.reshape(len(scales), height, -1)
        outputs: torch.Tensor = _Product.apply(x, by_row, self.codes(x.device))
        bias: torch.Tensor | None = self.layer.bias
        return outputs if bias is None else outputs + bias.to(x.dtype)


def changed(base: torch.Tensor, change: torch.Tensor) -> torch.Tensor:
    """Return the trained scales before they are rounded, with the same bits on every device."""
    return base * (change + 1)


def scaled_forward(module: nn.Module) -> ScaledForward | None:
    """Return the forward that was installed in a layer, also while a pass has replaced it."""
    forward: ScaledForward | None = vars(module).get(_FORWARD)
    return forward


def scaled_forwards(model: nn.Module) -> dict[str, ScaledForward]:
    """Return those of all layers, by their names."""
    return {name: forward for name, module in model.named_modules() if (forward := scaled_forward(module))}


@contextmanager
def base_scales(model: nn.Module) -> Iterator[None]:
    """Let a model compute with the scales of its base model during the block."""
    forwards = scaled_forwards(model).values()
    try:
        for forward in forwards:
            forward.is_off = True
        yield
    finally:
        for forward in forwards:
            forward.is_off = False


class _Product(torch.autograd.Function):
    """Computes x W^T, for scales of the shape (parts, out, groups of a row). A backward pass has one part."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, scales: torch.Tensor, codes: Codes) -> torch.Tensor:
        ctx.save_for_backward(x, scales, codes.packed, codes.zeros)
        ctx.table = codes.table
        parts, height, _ = scales.shape
        inputs = x.reshape(parts, -1, x.shape[-1]).to(_product_dtype(x))
        outputs = x.new_empty(*x.shape[:-1], height)
        by_part = outputs.view(parts, -1, height)
        for rows, levels in _levels(codes, scales, x):
            weights = (levels * scales[:, rows, :, None]).flatten(2).to(inputs.dtype)
            by_part[:, :, rows] = torch.bmm(inputs, weights.mT)
        return outputs

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        x, scales, packed, zeros = ctx.saved_tensors
        # A sum over thousands of tokens may be beyond the range of float16.
        dtype = torch.float32 if x.dtype == torch.float16 else _product_dtype(x)
        inputs = x.reshape(-1, x.shape[-1]).to(dtype)
        deltas = delta.reshape(-1, delta.shape[-1]).to(dtype)
        of_x = torch.zeros_like(inputs, dtype=torch.float32) if ctx.needs_input_grad[0] else None
        of_scales = torch.empty_like(scales) if ctx.needs_input_grad[1] else None
        for rows, levels in _levels(Codes(packed, zeros, ctx.table), scales, x):
            if of_scales is not None:
                of_weights = (deltas[:, rows].t() @ inputs).view(levels.shape).float()
                of_scales[0, rows] = of_weights.mul_(levels).sum(-1)
            if of_x is not None:
                of_x += deltas[:, rows] @ levels.mul_(scales[0, rows, :, None]).flatten(1).to(dtype)
        return None if of_x is None else of_x.to(x.dtype).view(x.shape), of_scales, None


def _levels(codes: Codes, scales: torch.Tensor, x: torch.Tensor) -> Iterator[tuple[slice, torch.Tensor]]:
    """Yield some rows of the weight at a time, before their scales: float32 (rows, groups, weights of a group)."""
    parts, height, groups = scales.shape
    width = x.shape[-1]
    # With many tokens, a product needs more rows to be fast.
    piece = min(max(_CPU_PIECE if x.is_cpu else _GPU_PIECE, x.numel()), _LARGEST_PIECE)
    count = max(1, piece // (parts * width))
    for start in range(0, height, count):
        rows = slice(start, start + count)
        packed = codes.packed[rows]
        levels = codes.table.index_select(0, packed.reshape(-1).int()).view(torch.float32)
        levels = torch.unflatten(levels.view(len(packed), -1)[:, :width], 1, (groups, -1))
        yield rows, levels if codes.zeros is None else levels.sub_(codes.zeros[rows, :, None])


def _product_dtype(x: torch.Tensor) -> torch.dtype:
    """Return float32 on a CPU, where most take many times as long in 16 bits."""
    return torch.float32 if x.is_cpu else x.dtype
