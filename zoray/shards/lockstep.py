"""Keeps the shards of a replica in step while they split their batches into different numbers of parts.

Each shard splits its own batch by `memory.max_tokens`, exactly as a resident replica does, and so gets the same bits.
But ZeRO-3 gathers the weights for every forward, and all shards must take part. So they go in *rounds* of one part
each. Before a round they agree whether any has a part left. One that has none runs a single example, and drops its
result.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from zoray.shards import turns
from zoray.shards.sweeps import Sweeps


@dataclass(eq=False)
class _Vote:
    """Whether there is another round: as the works of this process want it, and as all processes have decided."""

    is_wanted: bool = False
    result: bool | None = None


class Lockstep:
    """The rounds of one shard. The parts of a round must run the same number of forwards in all shards.

    Args:
        processes: The shards, or None if all have the same batches, as those of a pipeline do.
    """

    def __init__(self, processes: Sweeps | None) -> None:
        self._processes = processes
        self._vote = _Vote()

    def announce(self) -> None:
        """Begin a round in which the caller has a part."""
        # Every work of a sweep has a first part. It must reach a block before it pauses, so that its size is known.
        if not turns.is_before_first_block():
            self._goes_on(True)

    def keep_up(self, idle: Callable[[], object]) -> None:
        """After the caller's last part, call `idle` in each round that others still need."""
        while self._goes_on(False):
            idle()

    def _goes_on(self, is_wanted: bool) -> bool:
        """Return whether any shard wants a round. The works of a sweep vote as one: each shard has another number."""
        if self._processes is None:
            return is_wanted
        vote = self._vote
        vote.is_wanted |= is_wanted
        turns.wait_for_turn(vote, ())
        if vote.result is None:
            self._vote = _Vote()
            vote.result = bool(self._processes.total(int(vote.is_wanted)))
        return vote.result
