"""A backward pass as two replays: the model's forward, and its backward.

The loss between them is a few small operations, which the host launches while the forward runs. So one pair of graphs
serves each loss and objective, and neither has to know of buckets.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from zoray.model.forward.model_loss import Inputs
from zoray.system.graphs import Outputs


class ReplayedPass:
    """Takes the place of `Taps`, for a loss that runs the model once.

    Args:
        run: Function that returns what `ModelLoss.compute` does, with the backward pass from there to the sketches.

    Attributes:
        sketches: The gradient, after `backward`.
    """

    sketches: torch.Tensor

    def __init__(self, run: Callable[[Inputs], Outputs]) -> None:
        self._run = run
        self._outputs: Outputs | None = None

    def compute(self, inputs: Inputs) -> torch.Tensor:
        """Run the forward, and return its result as a leaf of autograd."""
        assert self._outputs is None, "a second forward would overwrite the activations of the first"
        self._outputs = self._run(inputs)
        return self._outputs.values.requires_grad_()

    def backward(self, loss: torch.Tensor) -> None:
        """Compute the gradient of a scalar that depends on that leaf."""
        assert self._outputs is not None and self._outputs.backward is not None
        (delta,) = torch.autograd.grad(loss, self._outputs.values)
        self.sketches = self._outputs.backward(delta).clone()
