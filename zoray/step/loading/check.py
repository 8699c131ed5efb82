"""The check that a replica starts as the plain model: nothing between loading and the first step may change it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import nn

from zoray.errors import ModelError, shorten
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.self_check.trials import first_forward
from zoray.model.weights.bnb import unrounded_activations
from zoray.model.weights.new_head import with_seeded_head
from zoray.model.weights.outputs import difference, logits_of, moved, sample_batch, tolerance
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.shards.base import is_partitioned, own_part
from zoray.shards.blocks import listed_modules
from zoray.spsa.update.digest import tensor_digest
from zoray.step.rollouts.source import without_adapter
from zoray.step.trainables import TRAINABLE_CLASSES

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from zoray.model.replica import Replica

_SAMPLED_WEIGHTS = 1 << 14
"""Weights per parameter that are compared bit for bit. In 16 bits, rounding hides small damage in the loss."""


class _RecordedWeight(NamedTuple):
    name: str
    parameter: torch.Tensor
    was_partitioned: bool
    digest: int

    def has_changed(self) -> bool:
        """Return whether the parameter has changed. One that was sharded since cannot be compared, and has not."""
        return is_partitioned(self.parameter) == self.was_partitioned and _sample_digest(self.parameter) != self.digest


class Reference:
    """A model's weights and logits right after `from_pretrained`, to compare the finished replica with."""

    def __init__(self, config: LoadCheckKeys, tokenizer: PreTrainedTokenizerBase, device: str) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._device = device
        self._weights: list[_RecordedWeight] = []
        self._logits: torch.Tensor | None = None

    def record(self, model: Any) -> None:
        """Sample the weights, and run the model. A sharded one is not run: no process has all of it."""
        self._weights = [
            _RecordedWeight(name, parameter, is_partitioned(parameter), _sample_digest(parameter))
            for name, parameter in model.named_parameters()
        ]
        if self._config.memory.is_sharded:
            return
        with first_forward(model, "two short texts"):  # it may have no embeddings of tokens
            self._batch = sample_batch(self._config, self._tokenizer, model)
        is_streamed = self._config.memory.rules.is_streamed
        placing = _block_by_block(model, self._device) if is_streamed else nullcontext()
        with unrounded_activations(model), placing, first_forward(model, "two short texts"):
            self._logits = logits_of(model, moved(self._batch, self._device if is_streamed else model.device))

    def check(self, replica: Replica) -> None:
        """Compare a replica at step 0 with the record, after its self-check and its digests.

        Raises:
            ModelError: Its loss, its logits or its weights differ.
        """
        with with_seeded_head(replica.model, replica.memory):
            faults = [] if self._logits is None else self._compare_outputs(replica, self._logits)
            replica.memory.free_copies()
            changed = [weight.name for weight in self._weights if weight.has_changed()]
        if changed:
            faults.append(f"these weights have changed: {shorten(changed)}")
        if faults:
            raise ModelError(
                f"{self._config.model} was damaged after it was loaded: {'; '.join(faults)}.",
                where="model",
                advice="This is a fault of Zoray or of a library on this machine: please report it. Another "
                "quantization, memory or dtype may avoid it.",
            )

    def _compare_outputs(self, replica: Replica, expected: torch.Tensor) -> list[str]:
        batch = moved(self._batch, self._device)
        allowed = tolerance(expected, self._config.dtype)
        model = TRAINABLE_CLASSES[self._config.trainable_name].inner_model(replica.model)
        # A linear probe's loss takes cached features, and cannot be compared with the recorded logits.
        losses = replica.loss_function(batch) if model is replica.model else None
        as_base = without_adapter(model) if self._config.adapter_keys else nullcontext()
        with torch.no_grad(), replica.memory.forwards(), unrounded_activations(model), as_base:
            if isinstance(losses, ModelLoss):
                loss = losses(batch).mean()
                plain = losses.from_logits(expected, self._batch).mean()
                if not abs(loss - plain) <= 4 * allowed:
                    return [f"its loss is {loss:.4f}, and that of the plain model is {plain:.4f}"]
            error = difference(logits_of(model, batch), expected)
        return [] if error <= allowed else [f"its logits differ from those of the plain model by {error:.2g}"]


@contextmanager
def _block_by_block(model: nn.Module, device: str) -> Iterator[None]:
    """Let a model in the host's memory compute on a device, without the store that is to be checked."""

    def run(block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with _on_device(block.parameters(), device):
            return forward(*args, **kwargs)

    blocks = list(listed_modules(model))
    inside = {module for block in blocks for module in block.modules()}
    outside = [module for module in model.modules() if module not in inside]
    rest = [parameter for module in outside for parameter in module.parameters(recurse=False)]
    forwards = {block: partial(run, block, block.forward) for block in blocks}
    with _on_device([*rest, *model.buffers()], device), replaced_forwards(forwards):
        yield


@contextmanager
def _on_device(tensors: Iterable[torch.Tensor], device: str) -> Iterator[None]:
    """Give tensors a copy on a device during the block. Then they have their own memory again, which may be a file."""
    originals = {tensor: tensor.data for tensor in tensors}
    try:
        for tensor, values in originals.items():
            tensor.data = values.to(device)
        yield
    finally:
        for tensor, values in originals.items():
            tensor.data = values


def _sample_digest(parameter: torch.Tensor) -> int:
    values = own_part(parameter).values
    stride = 1 + len(values) // _SAMPLED_WEIGHTS
    return tensor_digest("", values[::stride].contiguous())
