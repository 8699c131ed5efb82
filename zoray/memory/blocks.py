"""The blocks of a model: the units in which weights are streamed and activations are checkpointed."""

from __future__ import annotations

from collections.abc import Iterator

from torch import nn


def listed_modules(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost members of ModuleLists that can be called, in the model's order."""
    for child in module.children():
        if isinstance(module, nn.ModuleList) and type(child).forward is not nn.Module.forward:
            yield child
        else:
            yield from listed_modules(child)


def transformer_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the modules that `transformers` marks as a model's blocks."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    return [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]
