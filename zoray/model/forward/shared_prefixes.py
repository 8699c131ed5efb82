"""Whether a batch's rows share enough of their first tokens to run as a tree. Only the tokens decide; no torch."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zoray.schema import RunConfig

_MOST_WORK = 0.85
"""Share of the separate rows' work that a tree may take. It also copies keys, and starts more kernels."""

_KEYS_PER_TOKEN = 4096
"""Number of keys to which attending costs as much as all else for a token, in a small model."""


def passes_share_prefixes(config: RunConfig) -> bool:
    """Return whether the passes of a run use a tree where it pays, if its model can follow one.

    Of SPSA's trainables, only `calibrated` is sure to be in linear layers, which take a tree for each direction.
    """
    if config.privacy or config.task.generates or config.task.architecture != "causal":
        return False
    if config.estimator == "spsa":
        return config.trainable_name == "calibrated"
    return config.estimator == "backprop" and config.loss == "likelihood" and config.lower_blocks != "spsa"


def saved_tokens(rows: Sequence[Sequence[int]]) -> int:
    """Return how many tokens a tree of these rows does not compute again, or 0 if it would not pay."""
    ordered = sorted(map(list, rows))
    shared = [0, *(common_length(one, other) for one, other in pairwise(ordered))]
    separate = sum(_work(len(row), 0) for row in ordered)
    as_tree = sum(_work(len(row), count) for row, count in zip(ordered, shared, strict=False))
    return sum(shared) if as_tree <= _MOST_WORK * separate else 0


def common_length(one: Sequence[int], other: Sequence[int]) -> int:
    """Return the number of tokens of two rows' shared prefix."""
    if one == other[: len(one)]:  # the usual case, and much faster
        return len(one)
    return sum(takewhile(bool, map(operator.eq, one, other)))


def _work(length: int, shared: int) -> float:
    """Return the cost of a row's own tokens. A CPU's kernel skips later keys only in a row that shares nothing."""
    keys = length if shared else length / 2
    return (length - shared) * (1 + keys / _KEYS_PER_TOKEN)
