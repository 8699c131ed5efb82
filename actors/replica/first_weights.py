"""The trained weights of step 0, of which no snapshot is written. A rewind may need them again."""

from __future__ import annotations

from zoray.model.replica import Replica

_MOST_WEIGHTS = 6_000_000
"""Most trained weights of which a replica keeps a copy. With AdamW's moments, that takes 72 MB of the host's memory."""


class FirstWeights:
    """A copy of what a process holds at step 0, if that is small."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._is_kept = replica.step == 0 and replica.layout.numel * (1 + replica.delay) <= _MOST_WEIGHTS
        shards = replica.shards() if self._is_kept else []
        moments = replica.moments if self._is_kept else {}
        self._weights = {shard.spec.name: shard.values.to("cpu", copy=True) for shard in shards}
        self._moments = {name: values.to("cpu", copy=True) for name, values in moments.items()}

    def restore(self) -> bool:
        """Bring the replica back to step 0. Return whether there was a copy."""
        if self._is_kept:
            self._replica.load(lambda spec, start, stop: self._weights[spec.name], 0, self._moments)
        return self._is_kept
