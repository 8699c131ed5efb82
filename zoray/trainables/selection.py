"""Which of a model's parameters are trained: all, those of a pattern, or biases and norms. New heads always are."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from torch import nn

from zoray.errors import ConfigError, shorten
from zoray.schema.trainables import BIAS_AND_NORM

_NORMS: tuple[type[nn.Module], ...] = (nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, nn.modules.batchnorm._NormBase)

_NOT_FOR_TEXT = re.compile("vision|audio|multi_modal")
"""The image and audio parts of multimodal models. Text does not run through them, so they would only get noise."""


def select(model: nn.Module, trainable: str, new: Sequence[str] = ()) -> None:
    """Apply `full`, `bias_and_norm` or a regular expression; a tied parameter is found under each of its names.

    Args:
        new: holds the names of parameters that the checkpoint did not have.

    Raises:
        ConfigError: nothing matches.
    """
    named = list(model.named_parameters(remove_duplicate=False))
    if trainable in ("full", BIAS_AND_NORM):
        for name, parameter in named:
            if _NOT_FOR_TEXT.search(name):
                parameter.requires_grad_(False)
    if trainable == "full":
        # What the model itself froze (fixed position tables, quantized weights) stays frozen.
        return
    if trainable == BIAS_AND_NORM:
        chosen = {id(parameter) for parameter in _biases_and_norms(model) if parameter.requires_grad}
        what = "This model has neither biases nor norms"
        advice = "Use lora, full or a pattern."
    else:
        chosen = {id(parameter) for name, parameter in named if re.search(trainable, name)}
        what = f"The pattern {trainable!r} matches none of the model's {len(named)} parameters"
        advice = f"Their names are like {shorten([name for name, _ in named])}."
    if not any(id(parameter) in chosen and parameter.is_floating_point() for _, parameter in named):
        raise ConfigError(f"{what}.", where="trainable", advice=advice)
    for name, parameter in named:
        if parameter.is_floating_point():
            parameter.requires_grad_(id(parameter) in chosen or name in new)


def _biases_and_norms(model: nn.Module) -> Iterator[nn.Parameter]:
    """Yield all parameters of norms, and what other modules call a bias (BitFit, Ben Zaken et al. 2022).

    A model's own norms are recognized by the name of their class (`LlamaRMSNorm`).
    """
    for module in model.modules():
        norm = isinstance(module, _NORMS) or "norm" in type(module).__name__.lower()
        for name, parameter in module.named_parameters(recurse=False):
            if norm or name == "bias" or name.endswith("_bias"):
                yield parameter
