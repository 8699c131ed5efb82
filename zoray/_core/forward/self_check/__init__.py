"""The self-check: finds the fastest correct way to run a model, by trials on the run's first batch.

Some things cannot be read off a model's code, so each is tried:

| question | trial |
|---|---|
| How does it compute its loss, and does it change the logits after its head? | `find_loss` |
| Can its forwards share a transfer of streamed or sharded weights? | `try_turns` |
| Which modules use the parameters of others? | `find_indirect_uses` |
| Does it keep the rows of a batch apart, so that all directions can share a forward? | `why_not_by_row` |
| Can its frozen blocks run once for both signs? | `shareable_blocks` |
| Does compiled code give the same losses? | `compile_if_correct` |
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from zoray._core.directions import Directions
from zoray._core.forward.batch import Batch, batch_device, count_rows, join_batches, resize_batch, split_batch
from zoray._core.forward.compiled import CompiledForward
from zoray._core.forward.loss import LossFunction
from zoray._core.forward.model_loss import ModelLoss
from zoray._core.forward.modules import replaced_forwards
from zoray._core.forward.objective import Objective
from zoray._core.forward.perturbed_model import IndirectUses, PerturbedModel
from zoray._core.forward.prober import Losses, Prober
from zoray._core.forward.rows import FEW, MORE, Call, find_rows, recorded_calls, selecting_forwards
from zoray._core.forward.self_check import trials
from zoray._core.forward.self_check.loss import find_loss
from zoray._core.forward.self_check.rows import why_not_by_row
from zoray._core.forward.self_check.trials import EPSILON, POINTS
from zoray._core.forward.self_check.turns import try_turns
from zoray._core.memory.base import is_partitioned
from zoray._core.memory.blocks import transformer_blocks
from zoray._core.memory.sweeps import Sweeps

_LOW_PRECISION_TOLERANCE = 0.25
"""Share of a perturbation's effect. Code that ignores the perturbation, or its sign, is off by half or more."""

_LARGE_EPSILON = 0.1
"""Epsilon for weights whose effect at `EPSILON` is hidden by the rounding of 16 bits, as a new adapter's is."""

_TRAINED = "a trained layer"


@dataclass(frozen=True, slots=True)
class SelfCheck:
    """How a replica runs its model. The ledger's header records it, without the reasons.

    Attributes:
        by_row: Whether each row of a pass has a direction and a sign of its own.
        chunked: Whether the head runs for labeled tokens only, a slice of the vocabulary at a time.
        shifted: Whether the logits at t are compared with the label at t + 1.
        reasons: Why a pass needs a forward for each direction and sign, for the user.
    """

    by_row: bool
    chunked: bool
    shifted: bool = False
    reasons: tuple[str, ...] = ()


def run_self_check(
    model: nn.Module,
    directions: Directions,
    batch: Batch,
    loss: LossFunction | None,
    objective: Objective,
    compiled: bool = False,
    by_row: bool | None = None,
    memory: Sweeps | None = None,
) -> tuple[Prober, SelfCheck]:
    """Find the fastest correct way to run a model.

    Args:
        loss: The user's loss, or None for that of the batch's labels.
        compiled: Whether to compile passes on GPUs.
        by_row: What the run has recorded. It replaces a comparison of losses, whose last bits depend on the device.
        memory: The model's weight store, if it has one.

    Raises:
        ModelError: The model reports a loss that is none that Zoray knows.
    """
    losses = _losses(model, batch, loss, objective)
    memory = memory or Sweeps()
    try_turns(memory, losses, batch)
    # The trials compare losses, so the run's objective is set after them.
    with torch.no_grad():
        watched = Prober(PerturbedModel(model, directions), losses)
        indirect = find_indirect_uses(
            watched.model, lambda: watched.forward(POINTS[:1], batch, [count_rows(batch)], EPSILON)
        )
        prober = Prober(PerturbedModel(model, directions, indirect), losses)
        prober.memory = memory
        obstacle = "the run began so" if by_row is False else why_not_by_row(prober, batch, compare=by_row is None)
    prober.by_row = obstacle is None
    prober.can_pad = loss is None and "attention_mask" in batch
    # Shortcuts are for Zoray's own loss. Generation looks at the signature of the forward, which compiling hides.
    has_shortcuts = prober.by_row and loss is None and not objective.generates
    if has_shortcuts:
        prober.shared_blocks = shareable_blocks(prober, batch)
    prober.objective = objective
    if objective.score is not None and objective.score.function is not None:
        prober.evaluate(batch)  # a function that does not fit the task fails here, and not in the middle of a step
    prober.model.slots.free()
    if has_shortcuts and compiled and worth_compiling(model, batch):
        prober.before_passes = partial(compile_if_correct, prober, batch)
    return prober, SelfCheck(
        by_row=prober.by_row,
        chunked=isinstance(losses, ModelLoss) and losses.head is not None,
        shifted=isinstance(losses, ModelLoss) and losses.shifted,
        reasons=() if obstacle is None else (f"a pass takes a forward for each direction and sign: {obstacle}",),
    )


def evaluator(
    model: nn.Module, directions: Directions, batch: Batch, loss: LossFunction | None, objective: Objective
) -> Prober:
    """Return a prober for evaluations only. It needs the model's loss and no other trial, so it is ready sooner."""
    losses = _losses(model, batch, loss, objective)
    prober = Prober(PerturbedModel(model, directions), losses)
    prober.objective = objective
    return prober


def _losses(model: nn.Module, batch: Batch, loss: LossFunction | None, objective: Objective) -> Losses:
    if loss is not None:
        return partial(loss, model)
    with torch.no_grad():
        return find_loss(model, batch, objective.needs_logits)


def worth_compiling(model: nn.Module, batch: Batch) -> bool:
    """Return whether to compile: only resident weights on a GPU gain. A CPU would compile for minutes.

    Weights that are streamed or sharded come and go, which no compiled code expects.
    """
    resident = not any(is_partitioned(p) or hasattr(p, "host_values") for p in model.parameters())
    return resident and batch_device(batch).type == "cuda"


def compile_if_correct(prober: Prober, batch: Batch, count: int) -> None:
    """Run passes as compiled code from now on, if that gives the same losses on the first batch.

    Args:
        count: Number of points in a pass. Each number is compiled by itself.
    """
    model = prober.model.model
    count = max(2, count)
    points = (POINTS * count)[:count]
    compiled = CompiledForward(model)

    def losses(forward: CompiledForward | None, epsilon: float) -> list[float]:
        prober.model.compiled = forward
        return [mean.loss for mean in prober.losses(points, [batch] * count, epsilon)]

    low_precision = trials.is_low_precision(model)
    allowed = _LOW_PRECISION_TOLERANCE if low_precision else trials.tolerance(model)
    for epsilon in (EPSILON, _LARGE_EPSILON) if low_precision else (EPSILON,):
        expected = losses(None, epsilon)
        errors = [abs(one - other) for one, other in zip(losses(compiled, epsilon), expected, strict=True)]
        if all(error <= allowed * (max(expected) - min(expected)) for error in errors):
            return
    logging.getLogger(__name__).warning("passes run without torch.compile, whose losses differ by %.2g", max(errors))
    prober.model.compiled = None


def shareable_blocks(prober: Prober, batch: Batch) -> list[nn.Module]:
    """Return the blocks before the first trained layer, if running them once for both signs gives the same losses."""
    model = prober.model.model
    if not hasattr(model, "config"):  # only models of transformers have blocks
        return []
    frozen = [block for block in transformer_blocks(model) if prober.model.layers.keys().isdisjoint(block.modules())]
    if not frozen:
        return []
    by_name = {f"block {number}": block for number, block in enumerate(frozen)}
    batch = resize_batch(batch, MORE)
    # One batch repeated, so that both forwards get a mask or neither does.
    few, more = (_calls_before_training(prober, by_name, join_batches([batch] * count)) for count in (FEW, MORE))
    try:
        blocks = [by_name[name] for name in find_rows(few, more)]
        return blocks if blocks and _gives_the_same_losses(prober, blocks, batch) else []
    except Exception as error:  # a block may hand tensors to later blocks in other ways than by its output
        if trials.is_hardware_error(error):
            raise
        return []


def _calls_before_training(prober: Prober, blocks: dict[str, nn.Module], batch: Batch) -> list[Call]:
    names = {block: name for name, block in blocks.items()} | dict.fromkeys(prober.model.layers, _TRAINED)
    with recorded_calls(names) as calls:
        prober.evaluate(batch)
    return list(takewhile(lambda call: call[0] != _TRAINED, calls))


def _gives_the_same_losses(prober: Prober, blocks: list[nn.Module], batch: Batch) -> bool:
    model = prober.model.model
    _, rest = split_batch(batch, [1, MORE - 1])  # begins with another row, so that mixed-up rows change the loss
    batches = [batch, batch, rest, batch]

    def losses(shared: list[nn.Module]) -> torch.Tensor:
        prober.shared_blocks = shared
        return torch.tensor([mean.loss for mean in prober.joined_losses(POINTS, batches, EPSILON)], dtype=torch.float64)

    expected = losses([])
    allowed = trials.tolerance(model) * (expected[0] - expected[1]).abs()
    errors = (losses(blocks) - expected).abs()
    if (errors < allowed).all():
        return True
    if not (errors <= trials.rounding_limit(model, expected)).all():
        return False
    # The blocks had fewer rows, so rounding may be the cause. Give them all rows, in reverse order.
    reverse = torch.arange(sum(map(count_rows, batches)), device=batch["labels"].device).flip(0)
    with replaced_forwards(selecting_forwards(blocks, reverse, reverse)):
        return bool(((losses([]) - expected).abs() < allowed).all())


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
