"""Which blocks can run once for all points that share a batch (see `zoray.forward.frozen_blocks`)."""

from __future__ import annotations

from itertools import takewhile

import torch
from torch import nn

from zoray.forward.batch import Batch, count_rows, join_batches, resize_batch, split_batch
from zoray.forward.frozen_blocks import selecting_forwards
from zoray.forward.perturbed_model import replaced_forwards
from zoray.forward.prober import Prober
from zoray.forward.rows import FEW, MORE, Call, find_rows, recorded_calls
from zoray.forward.self_check.trials import EPSILON, POINTS, is_hardware_error, rounding_limit, tolerance
from zoray.memory.blocks import transformer_blocks
from zoray.memory.partitioned import is_partitioned

_TRAINED = "a trained layer"


def shareable_blocks(prober: Prober, batch: Batch) -> list[nn.Module]:
    """Return the blocks before the first trained layer, if running them once for both signs gives the same losses."""
    model = prober.model.model
    # Only models of transformers have blocks. In a sharded replica, a failed trial would leave other processes waiting.
    if not hasattr(model, "config") or any(map(is_partitioned, prober.model.specs)):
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
        if is_hardware_error(error):
            raise
        return []


def _calls_before_training(prober: Prober, blocks: dict[str, nn.Module], batch: Batch) -> list[Call]:
    names = {block: name for name, block in blocks.items()} | dict.fromkeys(prober.model.layers, _TRAINED)
    with recorded_calls(names) as calls:
        prober.evaluate(batch)
    return list(takewhile(lambda call: call[0] != _TRAINED, calls))


def _gives_the_same_losses(prober: Prober, blocks: list[nn.Module], batch: Batch) -> bool:
    model = prober.model.model
    _, rest = split_batch(
        batch, [1, MORE - 1]
    )  # starts with another row, so that rows which are mixed up change the loss
    batches = [batch, batch, rest, batch]

    def losses(shared: list[nn.Module]) -> torch.Tensor:
        prober.shared_blocks = shared
        return torch.tensor([mean.loss for mean in prober.joined_losses(POINTS, batches, EPSILON)], dtype=torch.float64)

    expected = losses([])
    allowed = tolerance(model) * (expected[0] - expected[1]).abs()
    errors = (losses(blocks) - expected).abs()
    if (errors < allowed).all():
        return True
    if not (errors <= rounding_limit(model, expected)).all():
        return False
    # The blocks had fewer rows, so rounding may be the cause. Give them all rows, in reverse order.
    reverse = torch.arange(sum(map(count_rows, batches)), device=batch["labels"].device).flip(0)
    with replaced_forwards(selecting_forwards(blocks, reverse, reverse)):
        return bool(((losses([]) - expected).abs() < allowed).all())
