"""Which parameters a backward pass trains."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from torch import nn

from zoray.errors import ConfigError
from zoray.shards.blocks import listed_modules, text_blocks
from zoray.spsa.directions import shape_of


def freeze_all_but_matrices(model: nn.Module, new: Sequence[str]) -> None:
    """Freeze embeddings, the head over the vocabulary, norms and biases, unless they are new."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    tables = [module for module in model.modules() if isinstance(module, nn.Embedding) or module is head]
    in_tables = {parameter for module in tables for parameter in module.parameters()}
    for name, parameter in model.named_parameters():
        if name not in new and (len(shape_of(parameter)) < 2 or parameter in in_tables):
            parameter.requires_grad_(False)


def lower_parameters(model: nn.Module, top_blocks: int | None, by_lists: bool = False) -> dict[str, nn.Parameter]:
    """Return the trained parameters that come before the top blocks, by name, or none if `top_blocks` is None.

    Args:
        by_lists: Whether the run has `Trait.LISTED_BLOCKS`.

    Raises:
        ConfigError: No trained block lies below the top ones.
    """
    if top_blocks is None:
        return {}
    candidates = listed_modules(model) if by_lists else text_blocks(model)
    blocks = [block for block in candidates if any(p.requires_grad for p in block.parameters())]
    if top_blocks >= len(blocks):
        what = f"The model has {len(blocks)} blocks with trained weights, so none lies below the top {top_blocks}."
        raise ConfigError(what, where="backprop_blocks", advice="Give fewer, or leave the key out to train all blocks.")
    lower = _below(model, blocks[-top_blocks:], by_lists)
    return {name: p for name, p in model.named_parameters() if p.requires_grad and p in lower}


def _below(model: nn.Module, top: list[nn.Module], by_lists: bool) -> set[nn.Parameter]:
    """Return all parameters but those of the top blocks, and of the final norm and the head after them."""
    upper = {parameter for block in top for parameter in block.parameters()}
    before = set(takewhile(lambda parameter: parameter not in upper, model.parameters()))
    if by_lists:
        return before
    # A model may register matrices after its blocks that it runs before them, such as Gemma's inputs for each layer.
    stack = next(
        parent for parent in model.modules() if any(top[-1] in child.children() for child in parent.children())
    )
    beside = set() if stack is model else {p for p in stack.parameters() if len(shape_of(p)) > 1}
    return (before | beside) - upper
