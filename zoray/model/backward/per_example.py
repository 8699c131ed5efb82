"""The gradient of each example of a batch, from one backward pass, if only linear layers are trained.

A model may depend on the width of its batch, as LongRoPE's frequencies do. So only an example's length sets its width,
and the other rows of a batch change its gradient only by rounding. In float32 that is about a millionth, for which
a private sum has a margin. In 16 bits, or where rounding chooses an expert, it is too much.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise, starmap
from typing import Any

import torch
from torch import nn

from zoray.model.backward.fused import is_frozen_linear
from zoray.model.backward.runner import BackwardRunner
from zoray.model.forward.batch import (
    IGNORED,
    MASKED,
    Batch,
    are_tokens,
    batch_device,
    count_rows,
    join_batches,
    pad_to_width,
)
from zoray.model.forward.frozen_head import FrozenHead
from zoray.model.forward.modules import replaced_forwards
from zoray.shards.base import WeightStore
from zoray.system import pulse
from zoray.system.devices import device_failed

_ROUNDING = 3e-5
_TRIAL_TOKENS = 8

_OF_TOKENS = ("input_ids", "attention_mask", "token_type_ids")
_KNOWN = {*_OF_TOKENS, "labels", "words", "right", "candidate", "correct", MASKED}
"""Tensors of an example that can be padded and made up. A task of the user's may have others."""


class PerExample:
    """Runs examples of one row each, on a model that takes at most `longest` tokens."""

    def __init__(self, model: Any, memory: WeightStore, longest: int | None) -> None:
        specs = memory.directions.layout.specs
        spans = starmap(slice, pairwise(accumulate((spec.numel for spec in specs), initial=0)))
        self._spans = {memory.parameters[spec.name]: span for spec, span in zip(specs, spans, strict=True)}
        self._size = memory.directions.layout.numel
        self._layers = [
            module for module in model.modules() if not self._spans.keys().isdisjoint(module.parameters(recurse=False))
        ]
        self._frozen = {module: FrozenHead(module) for module in model.modules() if is_frozen_linear(module)}
        self._is_precise = all(parameter.dtype == torch.float32 for parameter in model.parameters())
        self._settings = model.config.get_text_config()
        self._padding = getattr(self._settings, "pad_token_id", None) or 0
        self._longest = longest

    def batches(self, examples: Sequence[Batch], rows: int) -> Iterator[Batch]:
        """Yield batches of at most `rows` examples. None is padded for the sake of another."""
        by_shape: dict[tuple[torch.Size, ...], list[Batch]] = defaultdict(list)
        for example in examples:
            padded = self._padded(example)
            by_shape[tuple(tensor.shape for tensor in padded.values())].append(padded)
        for _, alike in sorted(by_shape.items(), reverse=True):  # later batches can reuse the memory of the widest
            for first in range(0, len(alike), rows):
                yield join_batches(alike[first : first + rows])

    def gradients(self, runner: BackwardRunner, batch: Batch, checkpointing: bool) -> torch.Tensor:
        """Return the gradient of each row's mean loss, float32 (rows, weights)."""
        device = batch_device(batch)
        gradients = torch.zeros(count_rows(batch), self._size, device=device)
        runner.fused = False
        with runner.recording(0, device, [(0, 0)] * len(self._spans), checkpointing) as (forward, taps):
            forwards = {layer: partial(self._forward, layer, gradients, taps.anchor) for layer in self._layers}
            with replaced_forwards({**self._frozen, **forwards}):
                losses = forward(batch)
                taps.backward((losses.sums / losses.counts).sum())
        return gradients

    def keeps_rows_apart(self, runner: BackwardRunner, like: Batch, alone: Callable[[Batch], torch.Tensor]) -> bool:
        """Return whether an example that is padded, and beside another, has the gradient that it has alone.

        Both are made up, because no row of the data may decide how the others are computed.

        Args:
            like: An example of the task. Only its form is used.
            alone: The function that computes one example's gradient.
        """
        has_experts = any("expert" in name and type(value) is int for name, value in vars(self._settings).items())
        is_linear = all(type(layer) is nn.Linear for layer in self._layers)
        is_known = like.keys() <= _KNOWN and count_rows(like) == 1
        if has_experts or not (is_linear and is_known and self._is_precise):
            return False
        # Special tokens lie at either end of a vocabulary.
        tokens = self._settings.vocab_size // 8 + torch.arange(_TRIAL_TOKENS, device=batch_device(like))[None]
        example = _made_up(like, tokens[:, 3:])
        batch = join_batches([_made_up(like, tokens.flip(1)), example], self._padding)
        try:
            expected = alone(example)
            beside = self.gradients(runner, batch, True)[1]
        except (RuntimeError, ValueError) as error:
            if device_failed(error):
                raise
            return False
        return bool((beside - expected).norm() <= _ROUNDING * expected.norm())

    def _padded(self, example: Batch) -> Batch:
        padded = dict(example)
        for name, tensor in example.items():
            if name in _OF_TOKENS or (name == "labels" and are_tokens(tensor)):
                padded[name] = pad_to_width(name, tensor, self._width(tensor.shape[1]), self._padding)
        return padded

    def _width(self, tokens: int) -> int:
        """Round a length up to four significant bits. That adds less than an eighth, and passes no power of two."""
        step = 1 << max(0, tokens.bit_length() - 4)
        width = math.ceil(tokens / step) * step
        return max(tokens, min(width, self._longest or width))

    def _forward(self, layer: Any, gradients: torch.Tensor, anchor: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        if len(x) != len(gradients):
            raise ValueError("a trained layer does not get the rows of the batch apart")
        spans = [self._spans.get(layer._parameters[name]) for name in ("weight", "bias")]
        targets = [None if span is None else gradients[:, span] for span in spans]
        output: torch.Tensor = _Linear.apply(x, anchor, layer.weight, layer.bias, targets)
        return output


def _made_up(like: Batch, tokens: torch.Tensor) -> Batch:
    """Return an example with these tokens (1, length), and with the same tensors as another."""
    example = {name: torch.zeros_like(tokens if name in _OF_TOKENS else tensor) for name, tensor in like.items()}
    example["input_ids"] = tokens
    example["attention_mask"] = torch.ones_like(tokens)
    if are_tokens(like["labels"]):
        example["labels"] = tokens.clone()
    if "words" in like:
        example["labels"][:, :-1] = IGNORED
        example["words"] = tokens[:, -1:] + torch.arange(like["words"].shape[1], device=tokens.device)
    if "correct" in like:
        example["correct"] += 1
    return example


class _Linear(torch.autograd.Function):
    """Computes x W^T + bias, and adds each row's gradients of both to their targets."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, anchor: torch.Tensor, weight: torch.Tensor, bias: Any, targets: Any) -> Any:
        ctx.save_for_backward(x, weight)
        ctx.targets = targets
        return nn.functional.linear(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, delta: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        pulse.advance()
        x, weight = ctx.saved_tensors
        of_weight, of_bias = ctx.targets
        by_row = delta.reshape(len(x), -1, delta.shape[-1]).float()
        if of_weight is not None:
            of_weight += torch.bmm(by_row.mT, x.reshape(len(x), -1, x.shape[-1]).float()).flatten(1)
        if of_bias is not None:
            of_bias += by_row.sum(1)
        return delta @ weight if ctx.needs_input_grad[0] else None, None, None, None, None
