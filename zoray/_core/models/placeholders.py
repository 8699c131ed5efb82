"""A model without its base weights, for runs in which another process has them."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn

from zoray._core.models.checkpoint import meta_model
from zoray._core.models.weight_files import digest_of_weights
from zoray._core.schema import RunConfig


def placeholder_model(config: RunConfig) -> nn.Module:
    """Return the frozen model, with zeros that take no memory in place of its weights.

    It has a digest of its files as a buffer. That makes them a part of the run's identity, as weights otherwise are.
    """
    model = meta_model(config).requires_grad_(False)
    zero = torch.zeros((), dtype=getattr(torch, config.dtype))
    replace_frozen(model, lambda parameter: zero.expand(parameter.shape))
    model.register_buffer("files", torch.tensor(digest_of_weights(config)))
    return model


def replace_frozen(model: nn.Module, change: Callable[[nn.Parameter], torch.Tensor]) -> None:
    """Replace each frozen parameter by `change(parameter)`. Tied parameters stay tied."""
    frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    replacements = {parameter: nn.Parameter(change(parameter), requires_grad=False) for parameter in frozen}
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if parameter in replacements:
                module.register_parameter(name, replacements[parameter])
