"""The trained weights of a replica's last steps, from which the passes of a run with a `delay` take theirs.

With a delay of d, a pass of step t runs at the prediction w + f (w - w'). Here w are the weights of step t - d, w' are
those of the step before it, and f is the share of that change which momentum will repeat in d + 1 steps. Steps before 0
count as 0. So the prediction follows from the commits up to t - d - 1, and a replica at any step from t - d to t can
make it.

With `memory.kind: streamed`, a delay makes Muon and SPSA stream the layers once more in each step.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import torch

from zoray.shards.base import Reader, WeightStore
from zoray.spsa.update.reference import Shard


class WeightHistory:
    """This process's part of the earlier weights: one flat float32 tensor for each step, the latest first.

    Args:
        share: The factor f of the prediction.
    """

    def __init__(self, memory: WeightStore, delay: int, share: float) -> None:
        self._memory = memory
        self._share = share
        self._earlier = [self.copy() for _ in range(delay + bool(share))]

    def __len__(self) -> int:
        return len(self._earlier)

    def copy(self) -> torch.Tensor:
        """Return the store's weights as one tensor. It is on the CPU if any of them is."""
        weights = self._weights()
        device = torch.device("cpu") if any(values.is_cpu for values in weights) else weights[0].device
        flat = torch.empty(sum(map(len, weights)), dtype=torch.float32, device=device)
        torch._foreach_copy_(_divided(flat, weights), weights)
        return flat

    def write(self, flat: torch.Tensor) -> None:
        """Put weights into the store. Those of 16 bits are rounded to the nearest."""
        weights = self._weights()
        torch._foreach_copy_(weights, _divided(flat, weights))

    def keep(self) -> None:
        """Keep the store's weights, which a commit is about to change, in place of the oldest."""
        self._earlier.pop()
        self._earlier.insert(0, self.copy())

    def prediction(self, committed: torch.Tensor, back: int) -> torch.Tensor:
        """Return what the weights of `back` steps before the `committed` ones predict."""
        steps = [committed, *self._earlier]
        if not self._share:
            return steps[back]
        return (steps[back] - steps[back + 1]).mul_(self._share).add_(steps[back])  # unfused: see `update.exact`

    def shards(self) -> Iterator[Shard]:
        """Yield views of the earlier weights, by their names in digests and snapshots: NAME@-1, NAME@-2, ..."""
        own = list(self._memory.shards()) if self._earlier else []
        for back, flat in enumerate(self._earlier, 1):
            for shard, values in zip(own, _divided(flat, [shard.values for shard in own]), strict=True):
                yield Shard(replace(shard.spec, name=f"{shard.spec.name}@-{back}"), values, shard.start)

    def load(self, read: Reader) -> None:
        """Replace the earlier weights by those of a snapshot."""
        for shard in self.shards():
            shard.values.copy_(read(shard.spec, shard.start, shard.stop))

    def _weights(self) -> list[torch.Tensor]:
        """Return views of the store's weights. Asking for them makes it drop its copies, so they are never kept."""
        return [shard.values for shard in self._memory.shards()]


def _divided(flat: torch.Tensor, like: list[torch.Tensor]) -> list[torch.Tensor]:
    return list(torch.split(flat, [len(values) for values in like]))
