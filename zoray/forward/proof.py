"""Finding the fastest way to run a model that is right, on the run's first batch.

Some things cannot be read off a model's code: how it computes its loss, whether it changes the
logits after its head, which modules use parameters of others, and whether it keeps the rows of a
batch apart. Each is tried.
"""

from __future__ import annotations

import logging
import math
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

from zoray.directions.random_signs import Directions
from zoray.errors import ModelError
from zoray.forward.compiled import CompiledForward
from zoray.forward.loss import Batch, LossFunction, count_rows, joined, parted, resized
from zoray.forward.model_loss import OWN_LOSS, ModelLoss
from zoray.forward.objective import Objective
from zoray.forward.perturbed_model import IndirectUses, PerturbedModel
from zoray.forward.prober import Prober
from zoray.forward.rows import FEW, MORE, RowsUnclear, blocks_of, find_rows, recorded_calls
from zoray.forward.slots import Point
from zoray.memory.base import out_of_memory
from zoray.memory.partitioned import is_partitioned

_POINTS: list[Point] = [((0, 0), 1), ((0, 0), -1), ((0, 1), 1), ((0, 0), 0)]
_EPSILON = 1e-2


@dataclass(frozen=True, slots=True)
class Proof:
    """How a replica runs its model. Replicas can share a ledger only if they do it in the same way.

    Attributes:
        by_row: each row of a pass has a direction and a sign of its own.
        chunked: the head runs for labelled tokens only, a slice of the vocabulary at a time.
        shifted: the logits at t are compared with the label at t + 1.
        reasons: why a pass needs a forward for each direction and sign, for the user.
    """

    by_row: bool
    chunked: bool
    shifted: bool = False
    reasons: tuple[str, ...] = ()


def prove(
    model: nn.Module,
    directions: Directions,
    batch: Batch,
    loss: LossFunction | None,
    objective: Objective,
    compiled: bool = False,
) -> tuple[Prober, Proof]:
    """Find the fastest way to run a model.

    Args:
        batch: the run's first batch.
        loss: the user's; None for that of the batch's labels.
        compiled: see `Replica.prove`.

    Raises:
        ModelError: the model reports a loss that is none that Zoray knows.
    """
    plain = evaluator(model, directions, batch, loss, objective)
    losses, plain.objective = plain.run, Objective()  # a proof compares losses, whatever is minimised
    chunked = isinstance(losses, ModelLoss) and losses.head is not None
    shifted = isinstance(losses, ModelLoss) and losses.shifted
    with torch.no_grad():
        indirect = find_indirect_uses(
            plain.model, lambda: plain.forward(_POINTS[:1], batch, [count_rows(batch)], _EPSILON)
        )
        prober = Prober(PerturbedModel(model, directions, indirect), losses)
        why = prober.model.shared_by_rows or _why_not_by_row(prober, batch)
    prober.together, prober.pads = why is None, loss is None and "attention_mask" in batch
    if why is None and loss is None and not objective.writes:
        prober.shared_blocks = _shareable_blocks(prober, batch)
    prober.objective = objective
    if objective.score is not None and objective.score.function is not None:
        prober.evaluate(batch)  # a function that does not fit the task fails here, and not in the middle of a step
    prober.model.slots.free()
    # Generation looks at the signature of the model's forward, which compiling hides.
    if compiled and why is None and loss is None and not objective.writes and compiles(model, batch):
        prober.before_passes = partial(_compile, prober, batch)
    reasons = () if why is None else (f"a pass takes a forward for each direction and sign: {why}",)
    return prober, Proof(prober.together, chunked, shifted, reasons)


def evaluator(
    model: nn.Module, directions: Directions, batch: Batch, loss: LossFunction | None, objective: Objective
) -> Prober:
    """Evaluates a model. Nothing is proved about passes, so it is ready sooner."""
    with torch.no_grad():
        losses = find_loss(model, batch, objective.needs_logits) if loss is None else partial(loss, model)
    prober = Prober(PerturbedModel(model, directions), losses)
    prober.objective = objective
    return prober


def _why_not_by_row(prober: Prober, batch: Batch) -> str | None:
    """Find the rows in what modules are given, and compare rows that run together with rows that run alone.

    Two numbers of rows are tried, since one may happen to be that of heads or positions.
    """
    layers, calls = prober.model.layers, []
    try:
        for count in (FEW, MORE):
            with recorded_calls({module: layer.name for module, layer in layers.items()}) as recorded:
                prober.forward(_POINTS[:1], resized(batch, count), [count], _EPSILON)
            calls.append(recorded)
        rows = find_rows(calls[0], calls[1])
        for layer in layers.values():
            layer.rows = rows.get(layer.name, ())
        for count in (FEW, MORE):
            some = resized(batch, count)
            everything, points = joined([some] * len(_POINTS)), [point for point in _POINTS for _ in range(count)]
            together = prober.forward(points, everything, [1] * len(points), _EPSILON)
            alone = [prober.forward([point], some, [count], _EPSILON)[0].sums for point in _POINTS]
            error = float((torch.cat([each.sums for each in together]) - torch.cat(alone)).abs().max())
            effect = float((alone[0] - alone[1]).abs().max())
            if not error < _tolerance(prober.model.model) * effect:
                return f"rows come out wrong together (error {error:.2g}, effect of the perturbation {effect:.2g})"
    except RowsUnclear as fault:
        return fault.what
    except Exception as error:  # whatever a model or a loss may do with another number of rows
        if out_of_memory(error):
            raise
        return f"the model refuses another number of rows ({str(error).partition(chr(10))[0] or type(error).__name__})"
    return None


def _shareable_blocks(prober: Prober, batch: Batch) -> list[nn.Module]:
    """The blocks before the first trained layer, if running them once for both signs gives the same losses."""
    model, trained = prober.model.model, prober.model.layers.keys()
    # Only models of transformers have blocks. In a sharded replica, a failed trial would leave other processes waiting.
    if not hasattr(model, "config") or any(map(is_partitioned, prober.model.specs)):
        return []
    if not (frozen := [block for block in blocks_of(model) if trained.isdisjoint(block.modules())]):
        return []
    blocks, calls = {f"block {number}": block for number, block in enumerate(frozen)}, []
    names = {block: name for name, block in blocks.items()} | dict.fromkeys(trained, "trained")
    more = resized(batch, MORE)
    _, few = parted(more, [1, MORE - 1])  # starts with another row, so that rows which are mixed up change the loss
    for count in (FEW, MORE):
        with recorded_calls(names) as recorded:
            prober.evaluate(joined([more] * count))  # one batch repeated, so both forwards get a mask or neither does
        calls.append(list(takewhile(lambda call: call[0] != "trained", recorded)))
    trial = partial(prober.joined_losses, _POINTS, [more, more, few, more], _EPSILON)
    try:
        expected = [each.loss for each in trial()]
        prober.shared_blocks = [blocks[name] for name in find_rows(calls[0], calls[1])]
        error = max(abs(each.loss - loss) for each, loss in zip(trial(), expected, strict=True))
    except Exception as fault:  # a block may hand tensors to later blocks in other ways than by its output
        if out_of_memory(fault):
            raise
        return []
    return prober.shared_blocks if error < _tolerance(model) * abs(expected[0] - expected[1]) else []


def compiles(model: nn.Module, batch: Batch) -> bool:
    """Whether passes are worth compiling: on GPUs. A processor gains nothing, and would compile for minutes.

    Weights that are streamed or sharded come and go, which no compiled code expects.
    """
    resident = not any(is_partitioned(p) or hasattr(p, "host_values") for p in model.parameters())
    return resident and next(iter(batch.values())).is_cuda


def _compile(prober: Prober, batch: Batch, count: int) -> None:
    """Run passes as compiled code from now on, if that gives the same losses on the first batch.

    Args:
        count: points of a pass. Each number of them is compiled by itself.
    """
    points, batches = (_POINTS * count)[: max(2, count)], [batch] * max(2, count)
    written = [each.loss for each in prober.losses(points, batches, _EPSILON)]
    prober.model.compiled = CompiledForward(prober.model.model)
    compiled = [each.loss for each in prober.losses(points, batches, _EPSILON)]
    error = max(abs(one - other) for one, other in zip(written, compiled, strict=True))
    if not error <= _tolerance(prober.model.model) * (max(written) - min(written)):
        text = "passes run without torch.compile, whose losses differ by %.2g"
        logging.getLogger(__name__).warning(text, error)
        prober.model.compiled = None


def _tolerance(model: nn.Module) -> float:
    """How much of a perturbation's effect rounding may explain."""
    return 0.05 if any(parameter.element_size() < 4 for parameter in model.parameters()) else 0.01


def find_loss(model: nn.Module, batch: Batch, needs_logits: bool = False) -> ModelLoss:
    """The loss that a model reports, with its head in slices if that is right.

    Args:
        needs_logits: all logits are wanted, and not only the loss.

    Raises:
        ModelError: the model's loss is none that `ModelLoss` knows.
    """
    if not isinstance(batch.get("labels"), torch.Tensor):
        raise ModelError("The batch has no tensor `labels`, from which a loss could be computed.", advice=OWN_LOSS)
    plain, head, from_head = ModelLoss(model), _linear_head(model), list[torch.Tensor]()
    with (head or nn.Identity()).register_forward_hook(lambda *call: from_head.append(call[-1])):
        logits = plain.logits(plain.run(batch))
    whole = ModelLoss(model, _is_shifted(plain, logits, batch))
    untouched = [each.shape for each in from_head] == [logits.shape] and torch.equal(from_head[0].to(logits), logits)
    if needs_logits or not untouched or batch["labels"].dim() != 2:
        return whole
    sliced = ModelLoss(model, whole.shifted, head)
    try:
        sliced(batch)
    except Exception as error:  # whatever a model may do with logits that are none
        if out_of_memory(error):
            raise
        return whole
    return sliced


def _linear_head(model: nn.Module) -> nn.Linear | None:
    """The module that the model names as its output embedding, if `LinearLayer` can perturb it."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if not isinstance(head, nn.Linear) or type(head).forward is not nn.Linear.forward or "forward" in head.__dict__:
        return None
    return head if min(head.in_features, head.out_features) > 2 else None


def _is_shifted(plain: ModelLoss, logits: torch.Tensor, batch: Batch) -> bool:
    """Whether the model compares the logits at t with the label at t + 1; not if it has no loss.

    Raises:
        ModelError: it reports another loss than that of its logits.
    """
    model, name = plain.model, type(plain.model).__name__
    losses = {shifted: ModelLoss(model, shifted).from_logits(logits, batch).mean() for shifted in (False, True)}
    output = plain.run(batch, with_labels=True) if "labels" in plain.accepted else None
    reported = getattr(output, "loss", None)
    if reported is None:
        return False
    if getattr(output, "aux_loss", None) is not None:
        advice = f"set output_router_logits to false in the model's configuration, or {OWN_LOSS}"
        raise ModelError(f"{name} adds the loss of its router, which belongs to no row of a batch.", advice=advice)
    own, precision = float(reported), torch.finfo(reported.dtype).eps
    if not math.isfinite(own):
        advice = "check the model's weights, and that the batch has labels other than -100"
        raise ModelError(f"{name} reports a loss of {own} on the first batch.", advice=advice)
    best = min(losses, key=lambda shifted: abs(losses[shifted] - own))
    if not abs(losses[best] - own) <= max(1e-4, 2 * precision) * max(abs(own), 1.0):
        what = f"{name} reports a loss of {own:.4f}, but that of its logits and the labels is {losses[best]:.4f}."
        raise ModelError(what, advice=OWN_LOSS)
    return best


def find_indirect_uses(model: PerturbedModel, forward: Callable[[], Any]) -> IndirectUses:
    """Find each use of a trained parameter that does not have perturbed values.

    `nn.MultiheadAttention` reads the weight of its output projection without calling that module, and Mamba's mixer
    that of its convolution. A layer perturbs the call of its own module, so it would miss such a use. One watched
    forward finds them all, and from then on the module that uses a parameter runs with a perturbed copy of it.

    Args:
        forward: runs the model perturbed, and the loss.
    """
    running: list[nn.Module] = []
    found: dict[nn.Module | None, list[nn.Parameter]] = {}

    def begin(module: nn.Module, _: Any) -> None:
        running.append(module)

    def end(*_: Any) -> None:
        running.pop()

    def used(parameter: nn.Parameter) -> None:
        if parameter in model.specs and parameter not in model.slots.applied_to:
            uses = found.setdefault(running[-1] if running else None, [])
            if all(parameter is not other for other in uses):
                uses.append(parameter)

    with ExitStack() as stack:
        for module in model.model.modules():
            stack.enter_context(module.register_forward_pre_hook(begin))
            stack.enter_context(module.register_forward_hook(end))
        stack.enter_context(_Watch(used))
        forward()
    return found


class _Watch(TorchFunctionMode):
    """Reports the parameters that torch computes with. Layers take theirs by `detach`."""

    def __init__(self, used: Callable[[nn.Parameter], None]) -> None:
        super().__init__()
        self._used = used

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called in place of every torch function."""
        result = func(*args, **(kwargs or {}))
        # A function that returns no tensor has read a shape or a dtype.
        if func is not torch.Tensor.detach and any(isinstance(leaf, torch.Tensor) for leaf in tree_leaves(result)):
            for value in tree_leaves((args, kwargs)):
                if isinstance(value, nn.Parameter):
                    self._used(value)
        return result
