"""Begins episodes so that those of a group have one task, and different groups have different ones.

A group shares a seed for `reset`. That is not enough for an environment that counts its resets: each episode has a
process of its own, and all would count alike. These are reset again until each group has a count of its own.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence

_log = logging.getLogger(__name__)

Reset = Callable[[Sequence[int]], Mapping[int, str]]
"""Resets the environments of some rows, and returns the observation of each that has not failed."""

_COUNTS = (
    "the reset of task.environment returns another task when it is called again with the same row and seed, as one "
    "with a counter does. It is now called several times for an episode, so that groups get different tasks. Each "
    "replica counts for itself, so replicas repeat each other's tasks, and the run cannot be reproduced. Take the task "
    "from the row, or draw it with `random`"
)

_DIFFERS = (
    "the episodes of a group begin with different prompts, although the reset of task.environment has one seed for "
    "all. Their advantages then compare different tasks, and a judge compares only those with the same prompt. Take "
    "the task from the row, or draw it with `random`, or with `seed` in `def reset(self, seed=None, **row)`"
)


class Resets:
    """Resets the environments of one replica. A row keeps its process from batch to batch."""

    def __init__(self) -> None:
        self._done = Counter[int]()
        self._last = 0
        self._counts: bool | None = None
        self._has_warned = False

    def __call__(self, groups: Mapping[int, int], reset: Reset) -> dict[int, str]:
        """Return the observation of each row whose `reset` has not failed.

        Args:
            groups: The seed of each row's group.
        """
        rows_of: dict[int, list[int]] = defaultdict(list)
        for row, group in groups.items():
            rows_of[group].append(row)
        observations = dict.fromkeys(groups, "")

        def again(rows: Sequence[int]) -> None:
            self._done.update(rows)
            results = reset(rows)
            observations.update(results)
            for row in set(rows) - results.keys():
                del observations[row]

        def seen(rows: Sequence[int]) -> set[str]:
            return {observations[row] for row in rows if row in observations}

        again(list(groups))
        if self._counts is None and (rows := _repeating(list(rows_of.values()), seen)):
            before = seen(rows)
            again([row for row in rows if row in observations])
            self._counts = not seen(rows) <= before
            if self._counts:
                _log.warning(_COUNTS)
        if self._counts:
            wanted: dict[int, int] = {}
            for rows in rows_of.values():
                self._last = max(self._last + 1, *(self._done[row] for row in rows))
                wanted |= dict.fromkeys(rows, self._last)
            while behind := [row for row in observations if self._done[row] < wanted[row]]:
                again(behind)
        if not self._has_warned and any(len(seen(rows)) > 1 for rows in rows_of.values()):
            self._has_warned = True
            _log.warning(_DIFFERS)
        return observations

    def forget(self, row: int) -> None:
        """Note that a row's process is lost. Its next one counts from the start."""
        del self._done[row]


def _repeating(groups: Sequence[Sequence[int]], seen: Callable[[Sequence[int]], set[str]]) -> Sequence[int]:
    """Return the rows of the first group that has the observation of an earlier one."""
    earlier: set[str] = set()
    for rows in groups:
        if seen(rows) & earlier:
            return rows
        earlier |= seen(rows) - {""}
    return ()
