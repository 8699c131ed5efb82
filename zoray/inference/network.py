"""A loaded model as the engine runs it: with the products of training, and LoRA merged where that keeps the answers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import nn

from zoray.generation.self_check import follows_trees, longest_row
from zoray.model.forward.adapters import adapt, is_plain_lora
from zoray.model.forward.linear import copied_forward, linear_forwards
from zoray.model.forward.modules import linear_weight, replaced_forwards
from zoray.model.weights.checks import max_positions
from zoray.shards.sweeps import Sweeps
from zoray.spsa.directions import shape_of
from zoray.step.trainables.linear_probe import LinearProbe
from zoray.system.devices import merges


class Placement(NamedTuple):
    """Where the weights of a training replica are.

    Attributes:
        is_whole: Whether all are on the device. If not, each forward fetches them, and no copies are merged.
        processes: The processes that run each forward together.
        most_tokens: The most tokens that all completions have at a time, with their prompts.
    """

    device: torch.device
    is_whole: bool
    processes: Sweeps
    most_tokens: float = math.inf


class Network:
    """Runs a model without gradients. It keeps merged copies of adapted weights, and changes none of the model's.

    Args:
        model: A replica's model, in eval mode.
        context: The most tokens that its files allow.
        sample: Tokens of any text, with which the model's ways of attending are tried.
        placement: Where its weights are. Default: whole, in this process.

    Attributes:
        model: The model that reads tokens.
        probe: The linear probe on it, if the run has trained one.
        context: The most tokens that it reads.
    """

    def __init__(self, model: nn.Module, context: int, sample: list[int], placement: Placement | None = None) -> None:
        self.probe = model if isinstance(model, LinearProbe) else None
        inner: Any = self.probe.model if self.probe else model
        self.model = inner
        adapt(inner)
        placement = placement or Placement(self.model.device, True, Sweeps())
        self.device, self.is_whole, self.processes, self.most_tokens = placement
        self.context = min(context, max_positions(self.model) or context)
        self.vocabulary: int = shape_of(self.model.get_input_embeddings().weight)[0]
        self.is_seq2seq = bool(self.model.config.is_encoder_decoder)
        self.sample = [token % self.vocabulary for token in sample]
        self._forwards: dict[nn.Module, Callable[..., Any]] | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let the model compute the fast way during the block. Only one thread may be in it."""
        with torch.no_grad():
            if self._forwards is None and self.is_whole:
                self._forwards = linear_forwards(self.model) | _merged(self.model)
            with replaced_forwards(self._forwards or {}):
                yield

    def forget(self) -> None:
        """Drop the merged copies, after the model's weights have changed."""
        self._forwards = None

    @cached_property
    def packed_length(self) -> float:
        """Return up to which length the rows of a decoder may be read as one, with an attention of ours; or 0."""
        if self.is_seq2seq:
            return 0
        with self.running():
            is_packed = follows_trees(self.model, {"input_ids": torch.tensor([self.sample], device=self.device)})
        return longest_row(self.model) if is_packed else 0


def _merged(model: nn.Module) -> dict[nn.Module, Callable[..., Any]]:
    """Return a forward with a merged copy for each plain LoRA layer, if training would sample with such copies."""
    layers: list[Any] = [layer for layer in model.modules() if is_plain_lora(layer) and not _has_hooks(layer)]
    weights = [linear_weight(layer.base_layer) for layer in layers]
    if not merges(sum(map(torch.numel, weights)), all(weight.dtype == torch.float32 for weight in weights)):
        return {}
    forwards: dict[nn.Module, Callable[..., Any]] = {}
    for layer, weight in zip(layers, weights, strict=True):
        factors = (layer.lora_B["default"].weight, layer.lora_A["default"].weight)
        merged = torch.addmm(weight, *factors, alpha=layer.scaling["default"])
        forwards[layer] = copied_forward(merged, layer.base_layer.bias)
    return forwards


def _has_hooks(layer: nn.Module) -> bool:
    """Return whether something adds to a layer's output, as the rows of new tokens do."""
    return any(module._forward_hooks for module in layer.modules())
