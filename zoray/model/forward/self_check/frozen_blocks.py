"""Whether the blocks below the first trained layer can run once for all points that share a batch."""

from __future__ import annotations

from copy import copy
from functools import partial
from itertools import takewhile

import torch
from torch import nn

from zoray.model.forward.batch import Batch, count_rows, join_batches, resize_batch, split_batch
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.prober import Prober
from zoray.model.forward.rows import FEW, MORE, Call, find_rows, recorded_calls, selecting_forwards
from zoray.model.forward.self_check.questions import Question, on_all_shards
from zoray.model.forward.self_check.trials import EPSILON, POINTS, is_hardware_error, rounding_limit, tolerance
from zoray.shards.blocks import transformer_blocks

_TRAINED = "a trained layer"


def ask_frozen_blocks(prober: Prober, batch: Batch) -> Question[list[nn.Module]]:
    """Return the blocks before the first trained layer, if running them once for both signs gives the same losses.

    Ask it beside `ask_by_row` or after it: its second forwards need to know where the rows are.
    """
    model = prober.model.model
    if not hasattr(model, "config") or prober.model.shared_by_rows:  # only models of transformers have blocks
        return []
    frozen = [block for block in transformer_blocks(model) if prober.model.layers.keys().isdisjoint(block.modules())]
    if not frozen:
        return []
    by_name = {f"block {number}": block for number, block in enumerate(frozen)}
    try:
        batch = resize_batch(batch, MORE)
        # One batch repeated, so that both forwards get a mask or neither does.
        repeated = [join_batches([batch] * count) for count in (FEW, MORE)]
        few, more = yield [partial(_calls_before_training, prober, by_name, rows) for rows in repeated]
        blocks = [by_name[name] for name in find_rows(few, more)]
        return blocks if blocks and (yield from _gives_the_same_losses(prober, blocks, batch)) else []
    except Exception as error:  # a block may hand tensors to later blocks in other ways than by its output
        if is_hardware_error(error):
            raise
        return []


def _calls_before_training(prober: Prober, blocks: dict[str, nn.Module], batch: Batch) -> list[Call]:
    names = {block: name for name, block in blocks.items()} | dict.fromkeys(prober.model.layers, _TRAINED)
    if prober.memory.runs_jointly:  # a shard sees the calls of all blocks, but only those of its own layers
        names = dict.fromkeys(transformer_blocks(prober.model.model), _TRAINED) | names
    with recorded_calls(names) as calls:
        prober.evaluate(batch)
    return list(takewhile(lambda call: call[0] != _TRAINED, calls))


def _gives_the_same_losses(prober: Prober, blocks: list[nn.Module], batch: Batch) -> Question[bool]:
    model = prober.model.model
    _, rest = split_batch(batch, [1, MORE - 1])  # begins with another row, so that mixed-up rows change the loss
    batches = [batch, batch, rest, batch]

    def losses(shared: list[nn.Module]) -> torch.Tensor:
        trial = copy(prober)
        trial.shared_blocks = shared
        return torch.tensor([mean.loss for mean in trial.joined_losses(POINTS, batches, EPSILON)], dtype=torch.float64)

    def losses_in_reverse() -> torch.Tensor:
        reverse = torch.arange(sum(map(count_rows, batches)), device=batch["labels"].device).flip(0)
        with replaced_forwards(selecting_forwards(blocks, reverse, reverse)):
            return losses([])

    expected, actual = yield [partial(losses, []), partial(losses, blocks)]
    allowed = tolerance(model) * (expected[0] - expected[1]).abs()
    errors = (actual - expected).abs()
    if on_all_shards(prober.memory, (errors < allowed).all()):
        return True
    if not on_all_shards(prober.memory, (errors <= rounding_limit(model, expected)).all()):
        return False
    # The blocks had fewer rows, so rounding may be the cause. Give them all rows, in reverse order.
    (actual,) = yield [losses_in_reverse]
    return on_all_shards(prober.memory, ((actual - expected).abs() < allowed).all())
