"""Chooses the rows that a linear probe reads of a table that is too large for it."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable

from zoray.data.examples import first_epoch

_LEAST_ROWS = 8
"""Rows of each class in the sample, if it has as many, and if all classes' take at most half of the sample."""


def sampled_rows(classes_of_rows: Iterable[Iterable[Hashable]], count: int, seed: int) -> set[int]:
    """Return the numbers of up to `count` rows, with some of each rare class.

    The others are taken at random, because files are often sorted.
    """
    sizes = Counter[Hashable]()
    first_rows = defaultdict[Hashable, list[int]](list)
    total = 0
    for total, classes in enumerate(classes_of_rows, start=1):
        for name in classes:
            sizes[name] += 1
            if sizes[name] <= _LEAST_ROWS:
                first_rows[name].append(total - 1)
    least = min(_LEAST_ROWS, max(1, count // (2 * len(sizes) or 1)))
    rare = (name for name, size in sizes.items() if size * count < least * total)
    of_rare = [row for name in rare for row in first_rows[name][:least]]
    return set(list(dict.fromkeys([*of_rare, *first_epoch(seed, total, 0, count).tolist()]))[:count])
