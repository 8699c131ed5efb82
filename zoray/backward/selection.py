"""Which parameters a backward pass trains."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from torch import nn

from zoray.directions.layout import shape_of
from zoray.errors import ConfigError
from zoray.memory.blocks import listed_modules


def freeze_all_but_matrices(model: nn.Module, new: Sequence[str]) -> None:
    """Freeze embeddings, the head over the vocabulary, norms and biases, unless they are new."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    tables = [module for module in model.modules() if isinstance(module, nn.Embedding) or module is head]
    in_tables = {parameter for module in tables for parameter in module.parameters()}
    for name, parameter in model.named_parameters():
        if name not in new and (len(shape_of(parameter)) < 2 or parameter in in_tables):
            parameter.requires_grad_(False)


def lower_parameters(model: nn.Module, top_blocks: int | None) -> dict[str, nn.Parameter]:
    """Return the trained parameters that come before the top blocks, by name, or none if `top_blocks` is None.

    Raises:
        ConfigError: no trained block lies below so many.
    """
    if top_blocks is None:
        return {}
    blocks = [block for block in listed_modules(model) if any(p.requires_grad for p in block.parameters())]
    if top_blocks >= len(blocks):
        what = f"The model has {len(blocks)} blocks with trained weights, so none lies below the top {top_blocks}."
        raise ConfigError(what, where="backprop_blocks", advice="Give fewer, or leave the key out to train all blocks.")
    upper = {parameter for block in blocks[-top_blocks:] for parameter in block.parameters()}
    before = takewhile(lambda named: named[1] not in upper, model.named_parameters())
    return {name: parameter for name, parameter in before if parameter.requires_grad}
