"""A model whose forwards can be perturbed. Its weights are only read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from zoray.model.forward.adapters import adapt
from zoray.model.forward.layers import Layer, make_layer
from zoray.model.forward.linear import linear_forwards
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.slots import Points, Slots
from zoray.shards.base import gathered
from zoray.spsa.directions import Directions

IndirectUses = Mapping[nn.Module | None, Sequence[nn.Parameter]]
"""Parameters that modules use without owning them; None stands for a loss outside the model."""


class PerturbedModel:
    """A model and the layers that compute its perturbed output.

    Attributes:
        specs: Spec of each trained parameter. A tied one has one, whichever module uses it.
        layers: Layer of each module that uses trained parameters.
    """

    def __init__(self, model: nn.Module, directions: Directions, indirect: IndirectUses | None = None) -> None:
        # torch's fused attention reads weights without calling the modules that own them.
        torch.backends.mha.set_fastpath_enabled(False)
        named = dict(model.named_parameters())
        indirect = indirect or {}
        self.model = model
        self.directions = directions
        self.slots = Slots(directions)
        self.specs = {named[spec.name]: spec for spec in directions.layout.specs}
        self._used_by_loss = {parameter: self.specs[parameter] for parameter in indirect.get(None, ())}
        self.layers: dict[nn.Module, Layer] = {}
        adapt(model)
        self._products = linear_forwards(model)
        for name, module in model.named_modules():
            used = [p for p in (*_own_parameters(module), *indirect.get(module, ())) if p in self.specs]
            if used:
                specs = {parameter: self.specs[parameter] for parameter in used}
                self.layers[module] = make_layer(self.slots, module, name, specs)

    @property
    def shared_by_rows(self) -> str | None:
        """Return why all rows of a forward must be at one point, for the user, or None if they need not."""
        if self._used_by_loss:
            return "the loss uses weights of the model itself"
        for layer in self.layers.values():
            if not layer.by_row:
                return f"{layer.name or 'the model'} ({type(layer.module).__name__}) needs copies of its weights"
        return None

    def products(self, device: torch.device) -> Mapping[nn.Module, Callable[..., Any]]:
        """Return the forwards of linear layers that are faster on a device than their own, without gradients."""
        return self._products if device.type == "cpu" else {}

    @contextmanager
    def perturbed(self, points: Points, rows: int) -> Iterator[None]:
        """Run the model at other points during the block, in forwards of this number of rows."""
        forwards: dict[nn.Module, Callable[..., Any]] = {**self.products(points.steps.device), **self.layers}
        with self.slots.reserved():
            self.slots.write(points, rows)
            with gathered(self._used_by_loss), self.slots.applied(self._used_by_loss), replaced_forwards(forwards):
                yield


def _own_parameters(module: nn.Module) -> list[nn.Parameter | None]:
    """Return a module's parameters, without those that a child has too, as the head of BERT has its decoder's bias.

    If the module computes with one of these itself, that is an indirect use.
    """
    of_children = {id(parameter) for child in module.children() for parameter in child._parameters.values()}
    return [parameter for parameter in module._parameters.values() if id(parameter) not in of_children]
