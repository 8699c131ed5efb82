"""The weights that a continued adapter began with. They are the reference of DPO and of the KL term."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import nn

from zoray.model.weights.new_head import mark_as_trained

_ATTRIBUTE = "zoray_first_weights"


def begin_with(model: nn.Module, weights: Mapping[nn.Parameter, torch.Tensor]) -> None:
    """Give whole parameters their values, and keep a copy that no weight store knows of."""
    places = vars(model).setdefault(_ATTRIBUTE, [])
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            if parameter in weights:
                first = weights[parameter].to("cpu", parameter.dtype, copy=True).contiguous()
                parameter.data = first.to(parameter.device, copy=True)
                mark_as_trained(module)
                places.append((module, name, nn.Parameter(first, requires_grad=False)))


def has_first_weights(model: nn.Module) -> bool:
    """Return whether the model continues an adapter, and has kept the weights that it began with."""
    return _ATTRIBUTE in vars(model)


@contextmanager
def at_first_weights(model: nn.Module) -> Iterator[None]:
    """Let the modules compute with those copies during the block. They take a GPU's memory only once they are used."""
    places = vars(model)[_ATTRIBUTE]
    trained = [(module, name, module._parameters[name]) for module, name, _ in places]
    try:
        for module, name, first in places:
            first.data = first.data.to(module._parameters[name])
            module._parameters[name] = first
        yield
    finally:
        for module, name, parameter in trained:
            module._parameters[name] = parameter
