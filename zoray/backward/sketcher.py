"""One forward and one backward pass, from a batch to the sketches of its gradient. Weights are only read.

The forward keeps the input of each block and nothing else. The backward pass runs the block again, and only then are
its weights needed. So streamed and sharded weights come one block at a time, in both directions.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from zoray.backward.taps import Tap, TappedLinear, is_linear, tapped_parameters
from zoray.errors import ModelError, reason, shorten
from zoray.forward.loss import Batch, RowLosses
from zoray.forward.model_loss import ModelLoss
from zoray.forward.objective import Objective
from zoray.forward.perturbed_model import replaced_forwards
from zoray.ledger.commits import COEFFICIENT_LIMIT, Ranks
from zoray.memory.base import Memory, out_of_memory
from zoray.memory.blocks import listed_modules
from zoray.memory.partitioned import lost_touch
from zoray.methods.passes import PassSketches

Taps = dict[nn.Parameter, Tap]

_USE_SPSA = "set estimator to spsa, which needs forward passes only"


class _Part(NamedTuple):
    """Modules, and the parameters that no other part uses."""

    modules: list[nn.Module]
    parameters: list[nn.Parameter]


class Sketcher:
    """Runs the backward passes of a replica.

    Args:
        losses: runs the model on a batch.
    """

    def __init__(
        self, model: nn.Module, memory: Memory, losses: Callable[[Batch], RowLosses], objective: Objective
    ) -> None:
        self._model, self._memory, self._losses, self._objective = model, memory, losses, objective
        self._blocks, self._rest = _parts(model)

    def run(
        self, step: int, batch: Batch, ranks: Sequence[Ranks], checkpointing: bool = True
    ) -> tuple[float, PassSketches]:
        """The mean loss of a batch, and the sketches of its summed loss in bytes.

        Args:
            ranks: of each trained parameter, in the order of the layout; (0, 0): it has no sketch.
            checkpointing: without it the result has the same bits, but needs resident weights and more memory.
        """
        losses, taps = self.backward(step, batch, ranks, checkpointing)
        sketches = [tap.sketch for tap in taps.values()]
        scales = torch.stack([sketch.abs().max() for sketch in sketches]) / COEFFICIENT_LIMIT
        loss = losses.mean()
        if not (math.isfinite(loss) and scales.isfinite().all()):
            return math.nan, PassSketches(0, b"", b"")
        # A denormal scale would be inexact, and a slope could exceed 127.
        scales = scales.clamp(min=torch.finfo(torch.float32).tiny)
        slopes = torch.cat([(sketch / scale).view(-1) for sketch, scale in zip(sketches, scales, strict=True)])
        all_scales = torch.zeros(len(ranks))
        all_scales[[all(pair) for pair in ranks]] = scales.cpu()
        packed = slopes.round().to("cpu", torch.int8).numpy().tobytes()
        return loss, PassSketches(int(losses.counts.sum()), all_scales.numpy().astype("<f4").tobytes(), packed)

    def backward(
        self, step: int, batch: Batch, ranks: Sequence[Ranks], checkpointing: bool = True
    ) -> tuple[RowLosses, Taps]:
        """The losses of a batch, and the tap of each parameter that has a sketch. See `run`."""
        memory, device = self._memory, next(iter(batch.values())).device
        taps = {
            memory.parameters[spec.name]: Tap(memory.directions, step, spec, pair, device)
            for spec, pair in zip(memory.directions.layout.specs, ranks, strict=True)
            if all(pair)
        }
        anchor = torch.zeros((), device=device, requires_grad=True)
        losses_of = copy(self._losses)
        if isinstance(losses_of, ModelLoss):
            losses_of.checkpointing = checkpointing
        with (
            torch.enable_grad(),
            memory.forwards(),
            memory.held(self._rest.parameters),
            tapped_parameters(self._rest.modules, taps, anchor),
            replaced_forwards(self._forwards(taps, anchor, checkpointing)),
        ):
            losses = self._objective.by_example(losses_of(batch), batch)
            losses.sums.sum().backward(inputs=[anchor])  # type: ignore[no-untyped-call]
        return RowLosses(losses.sums.detach(), losses.counts), taps

    def check(self, batch: Batch, ranks: Sequence[Ranks], checkpointing: bool = True) -> None:
        """Try a backward pass, and warn of trained parameters that it does not reach.

        Raises:
            ModelError: the model has no backward pass.
        """
        try:
            _, taps = self.backward(0, batch, ranks, checkpointing)
        except (RuntimeError, TypeError) as error:
            if out_of_memory(error) or lost_touch(error):
                raise
            what = f"The model cannot be backpropagated: {reason(error)}."
            raise ModelError(what, where="estimator", advice=_USE_SPSA) from error
        if missed := [tap.spec.name for tap in taps.values() if not tap.reached]:
            text = "the first example gives no gradient for %d of the trained parameters: %s"
            logging.getLogger(__name__).warning(text, len(missed), shorten(missed))

    def _forwards(self, taps: Taps, anchor: torch.Tensor, checkpointing: bool) -> dict[nn.Module, Callable[..., Any]]:
        """What linear layers and blocks run in place of their own forward."""
        forwards: dict[nn.Module, Callable[..., Any]] = {}
        for module in self._model.modules():
            if is_linear(module) and (weight := module._parameters.get("weight")) in taps:
                forwards[module] = TappedLinear(module, taps[weight], anchor)

        def run(part: _Part, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            with self._memory.held(part.parameters), tapped_parameters(part.modules, taps, anchor):
                return forward(*args, **kwargs)

        def run_block(part: _Part, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if not checkpointing:
                return run(part, forward, args, kwargs)
            return checkpoint(run, part, forward, args, kwargs, use_reentrant=False, preserve_rng_state=False)

        for block, part in self._blocks.items():
            forwards[block] = partial(run_block, part, forwards.get(block, block.forward))
        return forwards


def _parts(model: nn.Module) -> tuple[dict[nn.Module, _Part], _Part]:
    """The model's blocks, and the rest: embeddings, the head, and the parameters that blocks share with others."""
    blocks = list(dict.fromkeys(listed_modules(model)))
    inside = {module for block in blocks for module in block.modules()}
    outside = [module for module in model.modules() if module not in inside]
    in_rest = {parameter for module in outside for parameter in module.parameters(recurse=False)}
    users = Counter(parameter for block in blocks for parameter in block.parameters())
    in_rest |= {parameter for parameter, count in users.items() if count > 1}
    parts = {
        block: _Part(list(block.modules()), [p for p in block.parameters() if p not in in_rest]) for block in blocks
    }
    return parts, _Part(outside, [parameter for parameter in model.parameters() if parameter in in_rest])
