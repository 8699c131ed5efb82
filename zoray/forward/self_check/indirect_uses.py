"""Finds the modules that use a trained parameter without calling the module that owns it.

`nn.MultiheadAttention` does so with the weight of its output projection, and Mamba's mixer with that of its
convolution. A layer perturbs the call of its own module, so it would miss such a use. One watched forward finds them
all, and from then on the module that uses a parameter runs with a perturbed copy of it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from zoray.forward.perturbed_model import IndirectUses, PerturbedModel


def find_indirect_uses(model: PerturbedModel, forward: Callable[[], Any]) -> IndirectUses:
    """Return each use of a trained parameter that does not have perturbed values, by the innermost running module.

    Args:
        forward: runs the model perturbed, and the loss.
    """
    running: list[nn.Module] = []
    uses: dict[nn.Module | None, list[nn.Parameter]] = {}

    def enter(module: nn.Module, _: Any) -> None:
        running.append(module)

    def leave(*_: Any) -> None:
        running.pop()

    def record(parameter: nn.Parameter) -> None:
        if parameter in model.specs and parameter not in model.slots.applied_to:
            known = uses.setdefault(running[-1] if running else None, [])
            if all(parameter is not other for other in known):
                known.append(parameter)

    with ExitStack() as stack:
        for module in model.model.modules():
            stack.enter_context(module.register_forward_pre_hook(enter))
            stack.enter_context(module.register_forward_hook(leave))
        stack.enter_context(_ParameterWatch(record))
        forward()
    return uses


class _ParameterWatch(TorchFunctionMode):
    """Reports the parameters that torch computes with. Layers take theirs by `detach`, which does not count."""

    def __init__(self, report: Callable[[nn.Parameter], None]) -> None:
        super().__init__()
        self._report = report

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a torch function, and note the trained parameters among its arguments."""
        result = func(*args, **(kwargs or {}))
        # A function that returns no tensor has read a shape or a dtype.
        if func is not torch.Tensor.detach and any(isinstance(leaf, torch.Tensor) for leaf in tree_leaves(result)):
            for value in tree_leaves((args, kwargs)):
                if isinstance(value, nn.Parameter):
                    self._report(value)
        return result
