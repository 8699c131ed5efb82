"""The sizes to which a GPU's batches are padded, so that a few CUDA graphs serve all of them.

A size follows from its batch alone. So a pass computes the same, whether it is replayed or not.
"""

from __future__ import annotations

_STEPS = 10
"""Least ratio of a size to the distance between two buckets. Padding then adds 2.5 to 5 % in the mean."""

_SHORT_ROW = 512
"""Least bound of a row's length. Attention starts a few idle blocks for the difference, which cost nothing."""


def padded_size(size: int, multiple: int = 1) -> int:
    """Return the bucket of a number of tokens or rows: 100 -> 104, 1,000 -> 1,024. `multiple` is a power of two."""
    step = max(multiple, _power_of_two(size // _STEPS + 1) // 2)
    return -(-size // step) * step


def longest_bound(longest: int) -> int:
    """Return a bound of the rows' lengths that most batches of a run share."""
    return max(_SHORT_ROW, _power_of_two(longest))


def padded_keys(keys: int) -> int:
    """Return the bucket of a tree's keys. Only a copy pays for their padding, so it is coarse."""
    return _power_of_two(keys)


def padded_rows(rows: int) -> int:
    """Return the bucket of the rows that generate a token. Up to 128, their products only wait for the weights."""
    return max(8, _power_of_two(rows)) if rows <= 128 else -(-rows // 64) * 64


def padded_labels(labels: int, tokens: int) -> int:
    """Return the bucket of a batch's labels: a power of two if they are few, or else some quarters of its tokens."""
    quarter = -(-tokens // 32) * 8
    return max(8, _power_of_two(labels)) if labels <= tokens // 8 else -(-labels // quarter) * quarter


def _power_of_two(least: int) -> int:
    return 1 << max(0, least - 1).bit_length()
