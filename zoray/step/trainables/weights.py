"""`trainable: full`, `bias_and_norm`, or a pattern: the model's own weights. New heads are always trained."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence, Set
from typing import TYPE_CHECKING

from zoray.errors import ConfigError, shorten
from zoray.schema.trainables import BIAS_AND_NORM
from zoray.schema.traits import Trait
from zoray.step.trainables.base import WithTokenRows

if TYPE_CHECKING:
    from torch import nn


class Weights(WithTokenRows):
    """All weights, or those that are selected by their kind or their name."""

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        select(model, str(self._keys.trainable), new, self._keys.traits)
        return model


def select(model: nn.Module, trainable: str, new: Sequence[str] = (), traits: Set[Trait] = frozenset()) -> None:
    """Apply `full`, `bias_and_norm` or a regular expression; a tied parameter is found under each of its names.

    Args:
        new: Names of the parameters that the checkpoint did not have.

    Raises:
        ConfigError: Nothing matches.
    """
    unused = _named_as_towers(model, trainable) if Trait.TOWERS_BY_NAME in traits else _not_for_text(model)
    for parameter in unused:
        parameter.requires_grad_(False)
    named = [entry for entry in model.named_parameters(remove_duplicate=False) if entry[1] not in unused]
    if trainable == "full":
        return  # what the model itself froze (fixed position tables, quantized weights) stays frozen
    if trainable == BIAS_AND_NORM:
        chosen = {id(parameter) for parameter in _biases_and_norms(model) if parameter.requires_grad}
        what = "This model has neither biases nor norms"
        advice = "Use trainable: calibrated, or trainable: lora with optimizer: adamw."
    else:
        chosen = {id(parameter) for name, parameter in named if re.search(trainable, name)}
        what = f"The pattern {trainable!r} matches none of the model's {len(named)} parameters"
        advice = f"Their names are like {shorten([name for name, _ in named])}."
    if not any(id(parameter) in chosen and parameter.is_floating_point() for _, parameter in named):
        raise ConfigError(f"{what}.", where="trainable", advice=advice)
    for name, parameter in named:
        if parameter.is_floating_point():
            parameter.requires_grad_(id(parameter) in chosen or name in new)


def _named_as_towers(model: nn.Module, trainable: str) -> set[nn.Parameter]:
    """Return the parameters whose names tell of images and audio, unless a pattern selects the trained ones."""
    if trainable not in ("full", BIAS_AND_NORM):
        return set()
    named = model.named_parameters(remove_duplicate=False)
    return {parameter for name, parameter in named if re.search("vision|audio|multi_modal", name)}


def _not_for_text(model: nn.Module) -> set[nn.Parameter]:
    """Return the parameters for images and audio. Text does not reach them, so they would only get noise."""
    from zoray.shards.blocks import text_modules

    used = {parameter for module in text_modules(model).values() for parameter in module.parameters(recurse=False)}
    return set(model.parameters()) - used


def _biases_and_norms(model: nn.Module) -> Iterator[nn.Parameter]:
    """Yield all parameters of norms, and what other modules call a bias (BitFit, Ben Zaken et al. 2022).

    A model's own norms are recognized by the name of their class (`LlamaRMSNorm`).
    """
    from torch import nn

    norms = (nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, nn.modules.batchnorm._NormBase)
    for module in model.modules():
        norm = isinstance(module, norms) or "norm" in type(module).__name__.lower()
        for name, parameter in module.named_parameters(recurse=False):
            if norm or name == "bias" or name.endswith("_bias"):
                yield parameter
