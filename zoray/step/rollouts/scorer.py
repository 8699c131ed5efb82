"""The interface of a scorer. `zoray.step.loading.reward_objective` lists them; docs/design.md adds one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Self

import torch

from zoray.data.tasks.reward import Reward
from zoray.schema import RunConfig
from zoray.step.rollouts.episodes import Episode
from zoray.user_code.rewards import Result as Result

Group = Sequence[Episode]
"""Episodes of one prompt. Lost ones are left out, so a group may be empty."""


class Scorer(ABC):
    """Gives each episode a number. An episode's reward is the weighted sum over a run's scorers.

    Attributes:
        name: Its name in errors, and in `RunConfig.reward_names` if it has a column in the metrics.
        compares: Whether its numbers are wins less losses within a group. Other scorers may get groups of one.
        is_dense: Whether it sets `Episode.by_token`. Its numbers are then only reported, and no part of the sum.
    """

    name: str
    weight = 1.0
    compares = False
    is_dense = False

    @classmethod
    def of(cls, config: RunConfig, task: Reward) -> list[Self]:
        """Return a run's scorers of this kind, by default one. It may add to `task.warnings`."""
        return [cls()]

    @property
    def identity(self) -> str:
        """Return what the ledger knows it by. Only what follows `SOURCE` in this text may change during a run."""
        return self.name

    def start(self, device: torch.device) -> None:
        """Load what scoring needs on a replica's device, unless that is done."""

    def score_early(self, groups: Sequence[Group], batch: Sequence[Episode]) -> None:
        """Begin the work of `score` for whole episodes, while others of their batch are sampled. It must not block.

        It must not change what `score` returns. Only a scorer that `compares` gets whole groups.
        """

    @abstractmethod
    def score(self, groups: Sequence[Group]) -> list[Result]:
        """Return for each episode, in order, a number or the reason why it has none. `NO_REWARD` adds nothing."""
