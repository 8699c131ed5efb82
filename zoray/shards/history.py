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
from typing import NamedTuple

import torch

from zoray.shards.base import Reader, WeightStore
from zoray.spsa.update.reference import Shard


class Prediction(NamedTuple):
    """The weights for the passes of a step, and those that the store has otherwise, as `WeightHistory.write` takes."""

    predicted: list[torch.Tensor]
    committed: list[torch.Tensor]


class WeightHistory:
    """This process's part of the earlier weights: one flat float32 tensor for each step, the latest first.

    Args:
        share: The factor f of the prediction.
    """

    def __init__(self, memory: WeightStore, delay: int, share: float) -> None:
        self._memory = memory
        self._share = share
        self._predictions: dict[int, Prediction] = {}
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

    def write(self, parts: list[torch.Tensor]) -> None:
        """Put weights into the store. Those of 16 bits are rounded to the nearest."""
        torch._foreach_copy_(self._weights(), parts)

    def keep(self) -> None:
        """Keep the store's weights, which a commit is about to change, in place of the oldest."""
        self._predictions.clear()
        self._earlier.pop()
        self._earlier.insert(0, self.copy())

    def prediction(self, back: int) -> Prediction:
        """Return what the weights of `back` steps before the store's predict. All passes of a step share it."""
        if back not in self._predictions:
            self._predictions.clear()
            steps = [self.copy(), *self._earlier]
            predicted = steps[back]
            if self._share:  # unfused: see `update.exact`
                predicted = (predicted - steps[back + 1]).mul_(self._share).add_(predicted)
            weights = self._weights()
            self._predictions[back] = Prediction(_divided(predicted, weights), _divided(steps[0], weights))
        return self._predictions[back]

    def shards(self) -> Iterator[Shard]:
        """Yield views of the earlier weights, by their names in digests and snapshots: NAME@-1, NAME@-2, ..."""
        own = list(self._memory.shards()) if self._earlier else []
        for back, flat in enumerate(self._earlier, 1):
            for shard, values in zip(own, _divided(flat, [shard.values for shard in own]), strict=True):
                yield Shard(replace(shard.spec, name=f"{shard.spec.name}@-{back}"), values, shard.start)

    def load(self, read: Reader) -> None:
        """Replace the earlier weights by those of a snapshot."""
        self._predictions.clear()
        for shard in self.shards():
            shard.values.copy_(read(shard.spec, shard.start, shard.stop))

    def _weights(self) -> list[torch.Tensor]:
        """Return views of the store's weights. Asking for them makes it drop its copies, so they are never kept."""
        return [shard.values for shard in self._memory.shards()]


def _divided(flat: torch.Tensor, like: list[torch.Tensor]) -> list[torch.Tensor]:
    return list(torch.split(flat, [len(values) for values in like]))
