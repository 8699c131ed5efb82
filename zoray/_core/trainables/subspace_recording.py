"""Records the activations and gradients from which the bases of subspace adapters are computed.

Only tokens that predict a label are recorded. Bases from prompt tokens learn far less (TREC: 55 % against 78 %).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from zoray._core.data.base import Task, WeightedBatch
from zoray._core.forward.batch import IGNORED, Batch
from zoray._core.forward.model_loss import ModelLoss
from zoray._core.forward.modules import replaced_forwards
from zoray._core.memory.blocks import text_blocks
from zoray._core.models.linear import linear_shape
from zoray._core.trainables.targets import adaptable_layers
from zoray.errors import ModelError

TOKENS_PER_EXAMPLE = 8
"""The most tokens that are recorded of one example."""

TOKENS_PER_LAYER = 512
"""The tokens that memory is reserved for. The number of examples is chosen to give about so many."""


def predicts_label(batch: Batch) -> torch.Tensor:
    """Return whether the next token is a label, bool (rows, length)."""
    return functional.pad(batch["labels"][:, 1:] != IGNORED, (0, 1))


def output_projections(model: Any, batch: Batch) -> dict[str, nn.Module]:
    """Return the last linear layer of each upper attention and MLP: `o_proj` and `down_proj` in a Llama.

    A forward pass on `batch` shows which layers run last.

    Raises:
        ModelError: there is none.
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
        raise ModelError(what, where="trainable", advice="Use trainable: full or lora.")
    return dict(last_by_parent.values())


def record_tokens(
    loss: ModelLoss, task: Task, layers: Mapping[str, nn.Module], examples: Sequence[WeightedBatch], *, backward: bool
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
    """Return the blocks that get adapters: the upper half.

    Lower ones do not help, and would double the backward pass.
    """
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
