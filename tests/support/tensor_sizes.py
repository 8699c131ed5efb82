"""Sizes of tensors: those of a large model, and the largest that a computation makes."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

SHAPES = {"embed.weight": (32000, 4096)}
SHAPES |= {f"layers.{i}.{name}.weight": (11008, 4096) for i in range(32) for name in ("gate", "up", "down")}


class Largest(TorchDispatchMode):
    """Finds the most elements that any operation returns."""

    elements = 0

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        sizes = [tensor.numel() for tensor in tree_leaves(result) if isinstance(tensor, torch.Tensor)]
        self.elements = max([self.elements, *sizes])
        return result
