"""MeZO as a baseline: our implementation of algorithm 1 of Malladi et al. 2023 (arXiv 2305.17333).

Gaussian noise is regenerated from a seed, parameter by parameter. The weights are moved in place by +eps, -2 eps and
+eps, and the update regenerates the noise once more. `KeptDirection` takes the same steps in less time and twice the
memory, for benchmarks that count forward passes.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn


@torch.no_grad()
def mezo_step(model: nn.Module, batch: dict[str, torch.Tensor], seed: int, epsilon: float, rate: float) -> float:
    """One step along one direction on a batch of a language model; returns the projected gradient."""
    _perturb(model, seed, epsilon)
    plus = float(model(**batch, use_cache=False).loss)
    _perturb(model, seed, -2 * epsilon)
    minus = float(model(**batch, use_cache=False).loss)
    _perturb(model, seed, epsilon)
    gradient = (plus - minus) / (2 * epsilon)
    _perturb(model, seed, -rate * gradient)
    return gradient


def _perturb(model: nn.Module, seed: int, scale: float) -> None:
    """Add `scale` times the Gaussian direction of a seed to the trained weights."""
    torch.manual_seed(seed)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.add_(torch.randn_like(parameter), alpha=scale)


class KeptDirection:
    """The Gaussian direction of a step, drawn once."""

    def __init__(self, model: nn.Module) -> None:
        self._weights = [parameter.detach() for parameter in model.parameters() if parameter.requires_grad]
        self._noise = [torch.empty_like(weight) for weight in self._weights]

    def draw(self, seed: int) -> None:
        """Draw the direction that `mezo_step` has for this seed."""
        generator = torch.Generator().manual_seed(seed)
        for noise in self._noise:
            noise.normal_(generator=generator)

    def move(self, distance: float) -> None:
        """Add this multiple of the direction to the weights."""
        torch._foreach_add_(self._weights, self._noise, alpha=distance)

    @torch.no_grad()
    def slope(self, loss: Callable[[], float], epsilon: float) -> float:
        """Return the projected gradient, and leave the weights where they were."""
        self.move(epsilon)
        plus = loss()
        self.move(-2 * epsilon)
        minus = loss()
        self.move(epsilon)
        return (plus - minus) / (2 * epsilon)
