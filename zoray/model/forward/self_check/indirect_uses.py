"""Which modules compute with trained parameters that belong to others."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from zoray.model.forward.batch import Batch, count_rows
from zoray.model.forward.perturbed_model import IndirectUses, PerturbedModel
from zoray.model.forward.prober import Prober
from zoray.model.forward.self_check.questions import Question
from zoray.model.forward.self_check.trials import EPSILON, POINTS
from zoray.shards.turns import own_hook, own_state


def ask_indirect_uses(prober: Prober, batch: Batch) -> Question[IndirectUses]:
    """Return what `find_indirect_uses` finds in a perturbed forward."""
    forward = partial(prober.forward, POINTS[:1], batch, [count_rows(batch)], EPSILON)
    (uses,) = yield [partial(find_indirect_uses, prober.model, forward)]
    model = prober.model.model
    parts: dict[str | None, Any] = {None: None, **dict(model.named_modules()), **dict(model.named_parameters())}
    names = {part: name for name, part in parts.items()}
    seen = [(names[user], [names[parameter] for parameter in used]) for user, used in uses.items()]
    return {parts[user]: [parts[name] for name in used] for user, used in prober.memory.with_others(seen)}


def find_indirect_uses(model: PerturbedModel, forward: Callable[[], Any]) -> IndirectUses:
    """Return each use of a trained parameter that does not have perturbed values, by the innermost running module.

    `nn.MultiheadAttention` uses the weight of its output projection without calling that module, and Mamba's mixer that
    of its convolution. A layer perturbs only the call of its own module, so such users need perturbed copies.

    Args:
        forward: Function that runs the model perturbed, and the loss.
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
            stack.enter_context(module.register_forward_pre_hook(own_hook(enter)))
            stack.enter_context(module.register_forward_hook(own_hook(leave)))
        stack.enter_context(own_state(_ParameterWatch(record).toggle))
        forward()
    return uses


class _ParameterWatch(TorchFunctionMode):
    """Reports the parameters that torch computes with. Layers take theirs by `detach`, which does not count."""

    def __init__(self, report: Callable[[nn.Parameter], None]) -> None:
        super().__init__()
        self._report = report
        self._watching: ExitStack | None = None

    def toggle(self) -> None:
        """Begin to watch, or stop. A mode belongs to the thread, and so would also see the turns of other forwards."""
        if self._watching is None:
            self._watching = ExitStack()
            self._watching.enter_context(self)
        else:
            self._watching.close()
            self._watching = None

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a torch function, and note the trained parameters among its arguments."""
        result = func(*args, **(kwargs or {}))
        # A function that returns no tensor has read a shape or a dtype.
        if func is not torch.Tensor.detach and any(isinstance(leaf, torch.Tensor) for leaf in tree_leaves(result)):
            for value in tree_leaves((args, kwargs)):
                if isinstance(value, nn.Parameter):
                    self._report(value)
        return result
