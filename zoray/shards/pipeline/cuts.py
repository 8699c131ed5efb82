"""Decides which shard of a pipeline holds which blocks. It needs no torch.

Rank 0 holds the top blocks and computes the head, so it has the results. The blocks below go to ranks 1, 2, and so on.

With `calibrated`, the frozen lower third of the blocks runs once for all directions, and takes little time. One
stretch of blocks for each shard would then balance either the time or the memory. So that third is divided too, in the
opposite order, which keeps the cuts few. Two shards hold nine blocks as 0 1 1 | 1 1 1 0 0 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from zoray.errors import ConfigError
from zoray.schema import RunConfig

MESSAGES_UNDER_WAY = 2
"""Number of buffers that a shard has for each neighbor and direction: one that the link uses, and one for the next."""

_LABELED_SHARE = 1 / 32
"""Typical share of a classification's tokens that have a label. The head runs only for those."""


class Cuts(NamedTuple):
    """The division of a model.

    Attributes:
        owners: Rank of the shard that holds each block.
        turn: Number of the first block after the frozen ones that are divided separately, or 0 if there are none.
    """

    owners: tuple[int, ...]
    turn: int = 0


def plan_cuts(config: RunConfig, blocks: Sequence[int], head: int) -> Cuts:
    """Return the cuts of a run's model, from the numbers of weights in each block and in the head.

    Raises:
        ConfigError: There are more shards than blocks.
    """
    shards = config.memory.shards
    if shards > len(blocks):
        what = f"Each shard of a pipeline holds whole blocks, and the model has only {len(blocks)} for {shards} shards."
        raise ConfigError(what, where="memory.shards", advice=f"Give at most {len(blocks)}, or set memory.kind=zero3.")
    is_spsa = config.minimizes_loss and not config.recipe_rules.backpropagates
    turn = len(blocks) // 3 if is_spsa and config.trainable_name == "calibrated" and len(blocks) // 3 >= shards else 0
    of_head = head * _LABELED_SHARE if config.task.classifies else head
    lower = _stretches(blocks[:turn], shards, 0) if turn else []
    upper = [shards - 1 - stretch for stretch in _stretches(blocks[turn:], shards, of_head)]
    return Cuts((*lower, *upper), turn)


def _stretches(costs: Sequence[float], count: int, of_last: float) -> list[int]:
    """Return the number of each block's stretch. All have a block and a like cost, the last one with `of_last`."""
    before = [0.0, *accumulate(costs)]
    even = (before[-1] + of_last) / count
    if count > 1:  # a head that outweighs a stretch must not leave the others uneven
        even = min(even, before[-2] / (count - 1))
    starts = [0]
    for number in range(1, count):
        allowed = range(starts[-1] + 1, len(costs) - (count - number) + 1)
        starts.append(min((abs(before[start] - number * even), start) for start in allowed)[1])
    return [number for number, (start, stop) in enumerate(pairwise([*starts, len(costs)])) for _ in range(start, stop)]
