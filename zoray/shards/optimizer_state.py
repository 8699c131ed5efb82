"""The replica's half of an optimizer: the one path by which commits change the weights."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from zoray.errors import ConfigError, NumericsError
from zoray.ledger.commits import Commit

if TYPE_CHECKING:
    import torch

    from zoray.shards.base import WeightStore


class OptimizerState:
    """Applies commits that hold the update itself, as those of SPSA and Muon do. A subclass may keep moments.

    Attributes:
        moments: What the optimizer keeps between steps, by name. It is in digests and snapshots.
        steps_back: Number of commits since the step whose units `normalized` takes. It is 0 without a delay.
    """

    steps_back = 0

    def __init__(self) -> None:
        self.moments: dict[str, torch.Tensor] = {}

    @property
    def fingerprint(self) -> str | None:
        """Return a digest (hex) of the optimizer's arithmetic on this machine, if replay depends on it."""
        return None

    def set_delay(self, delay: int) -> float:
        """Prepare for a run with a delay, at step 0. Return the share of a step that the next `delay` ones repeat.

        Raises:
            ConfigError: Passes may read its moments, of which it keeps no earlier ones.
        """
        if self.moments:
            what = f"{type(self).__name__} has moments, and does not keep those of the steps that a delay goes back to."
            raise ConfigError(what, where="delay", advice="Leave delay out, or subclass zoray.SlopeOptimizer.")
        return 0.0

    @property
    def earlier(self) -> dict[str, torch.Tensor]:
        """Return what it keeps of earlier steps because of a delay. Digests and snapshots count it as moments."""
        return {}

    def normalized_chunks(self, gradient: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield a flat gradient in consecutive parts, in the units and the shape in which it is to be rounded."""
        yield gradient

    def check(self, commits: Sequence[Commit]) -> None:
        """Raise `NumericsError` if commits belong to another kind of optimizer."""
        if any(commit.slopes for commit in commits):
            what = "These commits hold gradients, and the replica has no optimizer that could apply them."
            raise NumericsError(what, advice="make the replica with the run's optimizer")

    def apply(self, commits: Sequence[Commit], memory: WeightStore) -> None:
        """Apply consecutive commits to the weights that this process holds."""
        memory.apply(commits)

    def load(self, moments: Mapping[str, torch.Tensor]) -> None:
        """Replace the moments by those of a snapshot."""
        for name, values in (self.moments | self.earlier).items():
            values.copy_(moments[name])
