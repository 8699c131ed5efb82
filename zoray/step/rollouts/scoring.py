"""Adds up the numbers of a run's scorers, and keeps what the user is told of the episodes."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import pstdev

import torch

from zoray.ledger.evaluation import CompletionReport
from zoray.model.forward.loss import LOST, RowLosses
from zoray.shards.sweeps import Sweeps
from zoray.step.rollouts.episodes import Episode, OnEnd
from zoray.step.rollouts.scorer import Scorer
from zoray.step.rollouts.statistics import CompletionSums
from zoray.user_code.rewards import NO_REWARD, Result

_log = logging.getLogger(__name__)

Play = Callable[[float, bool], list[Episode]]
"""Plays the episodes of a batch at a temperature. With True, the model plays without its adapter."""

_DOES_NOT_APPLY = "returned None"
_OTHER_TASK = "task.environment gave the base model another task, so no judge compares the two"
"""The reasons for a missing reward that are no failure."""

_MAX_REASONS = 20
"""Maximum number of different failures in one report."""


@dataclass
class Scoring:
    """A run's scorers. Where a method takes a `size`, that number of consecutive episodes is a group.

    Attributes:
        columns: Names of the scorers whose means a pass sends, in that order.
        temperature: Temperature of training.
        latest, texts: The episodes that were scored last, and their texts.
        processes: The replica's processes. If they run jointly, all have the same episodes, and one scores them.
    """

    scorers: Sequence[Scorer]
    columns: Sequence[str]
    temperature: float = 0.0
    has_adapter: bool = False
    latest: list[Episode] = field(default_factory=list)
    texts: list[str] = field(default_factory=list)
    sums: CompletionSums = field(default_factory=CompletionSums)
    report: CompletionReport = field(default_factory=CompletionReport)
    _has_failed: bool = field(default=False, init=False)
    processes: Sweeps = field(default_factory=Sweeps)

    @property
    def compares(self) -> bool:
        """Return whether an episode's reward depends on the others of its group."""
        return any(scorer.compares for scorer in self.scorers)

    @property
    def is_dense(self) -> bool:
        """Return whether only tokens get advantages. The dense scorers' numbers are then reported as the reward."""
        return all(scorer.is_dense for scorer in self.scorers)

    def start(self, scorers: Sequence[Scorer], device: torch.device) -> None:
        """Let some of the scorers load their models."""
        for scorer in scorers:
            self.processes.once(partial(scorer.start, device))

    def early(self, size: int = 1) -> OnEnd:
        """Return what lets the scorers begin with each episode of one batch once it is whole, or once its group is."""
        ended = Counter[int]()

        def on_end(episodes: Sequence[Episode], row: int) -> None:
            first = row - row % size
            ended[first] += 1
            for scorer in self.scorers if self.processes.has_results else ():
                if scorer.compares and ended[first] < size:
                    continue
                rows = range(first, first + size) if scorer.compares else [row]
                if any(groups := self._groups(scorer, episodes, [rows])):
                    scorer.score_early([[episodes[member] for member in group] for group in groups], episodes)

        return on_end

    def rewards(self, episodes: Sequence[Episode], size: int = 1) -> list[float]:
        """Return the reward of each episode, or NaN."""
        return self._noted(episodes, self._summed(self._rewarding, episodes, size))

    def of_groups(self, episodes: Sequence[Episode], size: int) -> list[float]:
        """Return `rewards` for a policy gradient. Dense scorers run too, and the groups are counted."""
        rewards = self.rewards(episodes, size)
        dense = [scorer for scorer in self.scorers if scorer.is_dense]
        for scorer in () if self.is_dense else dense:
            self._results(scorer, episodes, size)
        for first in range(0, len(rewards), size):
            different = {reward for reward in rewards[first : first + size] if not math.isnan(reward)}
            self.sums.groups += 1
            self.sums.silent_groups += len(different) < 2 and not dense
        self.sums.cut += sum(episode.is_cut for episode in episodes)
        self.sums.surprise -= sum(sum(episode.logprobs) for episode in episodes)
        if scored := [pair for pair in zip(rewards, self.texts, strict=True) if not math.isnan(pair[0])]:
            self.report.best = max(scored)
            self.report.worst = min(scored)
        return rewards

    def losses(self, episodes: Sequence[Episode], size: int = 1) -> RowLosses:
        """Return the negative rewards. An episode without one gets the mean of its prompt's others, if there are any.

        So a failure counts neither for nor against a direction. If scorers compare, the others are those of its group.
        """
        rewards = torch.tensor(self.rewards(episodes, size), dtype=torch.float64)
        peers = torch.tensor([row // size if self.compares else each.example for row, each in enumerate(episodes)])
        for row in rewards.isnan().nonzero().flatten().tolist():
            rewards[row] = rewards[(peers == peers[row]) & ~rewards.isnan()].mean()  # NaN if there are none
        return as_losses(rewards.tolist())

    def held_out(self, play: Play, temperature: float, device: torch.device) -> RowLosses:
        """Return the losses of an evaluation: negative rewards, or if scorers compare, negative win rates.

        If a scorer has failed, the evaluation is lost: the mean of the other answers would flatter the model.
        """
        self._has_failed = False
        losses = self._held_out(play, temperature, device)
        return (
            replace(losses, counts=losses.counts.masked_fill(losses.counts == 0, LOST)) if self._has_failed else losses
        )

    def _held_out(self, play: Play, temperature: float, device: torch.device) -> RowLosses:
        self.start(self._rewarding, device)
        if self.is_dense:  # it estimates a KL, which takes sampled tokens
            return as_losses(self.rewards(play(self.temperature, False)))
        if not self.compares:
            return self.losses(play(temperature, False))
        # A run without an adapter has no held-out data, but `zoray doctor` times this call.
        of_base = play(temperature, self.has_adapter)
        return self._win_rates(play(temperature, False), of_base)

    def _win_rates(self, own: Sequence[Episode], of_base: Sequence[Episode]) -> RowLosses:
        """Return the negative win rates against the base model, with half for a tie. `scores` are the other rewards."""
        margins = self._summed([scorer for scorer in self.scorers if scorer.compares], in_pairs(own, of_base), 2)[::2]
        rates = [
            margin if isinstance(margin, str) else base.failure or (margin + 1) / 2
            for margin, base in zip(margins, of_base, strict=True)
        ]
        for row, pair in enumerate(zip(own, of_base, strict=True)):
            if not isinstance(rates[row], str) and len(_comparable(pair, [0, 1])) > 1:
                rates[row] = _OTHER_TASK
        others = self._summed([scorer for scorer in self._rewarding if not scorer.compares], own, 1)
        losses = as_losses(self._noted(own, rates))
        scores = torch.tensor([0.0 if isinstance(other, str) else other for other in others], dtype=torch.float64)
        return replace(losses, scores=scores * losses.counts)

    @property
    def _rewarding(self) -> list[Scorer]:
        """Return the scorers whose sum is the reward."""
        return [scorer for scorer in self.scorers if self.is_dense or not scorer.is_dense]

    def _summed(self, scorers: Sequence[Scorer], episodes: Sequence[Episode], size: int) -> list[Result]:
        by_scorer = [self._results(scorer, episodes, size) for scorer in scorers]
        rows = zip(episodes, *by_scorer, strict=True)
        return [episode.failure or _weighted_sum(scorers, results) for episode, *results in rows]

    def _results(self, scorer: Scorer, episodes: Sequence[Episode], size: int) -> list[Result]:
        """Return a scorer's result for each episode. It sees no lost episode, but those keep their places."""
        all_rows = range(len(episodes))
        groups = self._groups(scorer, episodes, [all_rows[first : first + size] for first in all_rows[::size]])
        score = partial(scorer.score, [[episodes[row] for row in rows] for rows in groups])
        results = self.processes.once(score) if any(groups) else []
        if scorer.name in self.columns:
            self.sums.count_rewards(self.columns.index(scorer.name), _numbers_in(results))
        kept = [row for rows in groups for row in rows]
        by_row = dict(zip(kept, results, strict=True))
        return [by_row.get(row, NO_REWARD) for row in range(len(episodes))]

    def _groups(self, scorer: Scorer, episodes: Sequence[Episode], groups: Sequence[Sequence[int]]) -> list[list[int]]:
        """Return the rows of some groups as a scorer gets them."""
        kept = [[row for row in group if not episodes[row].failure] for group in groups]
        if not scorer.compares:
            return kept
        return [rows for group in kept for rows in _comparable(episodes, group)]

    def _noted(self, episodes: Sequence[Episode], results: Sequence[Result]) -> list[float]:
        """Return the results as numbers or NaN, and add the episodes to the statistics and the report."""
        self.latest = list(episodes)
        self.texts = [episode.text for episode in episodes]
        self.sums.count_texts(self.texts)
        self.sums.count_episodes(episode.sums for episode in episodes)
        self.sums.tokens += sum(sum(episode.mask) for episode in episodes)
        reasons = [result for result in results if isinstance(result, str)]
        self._has_failed = any(not reason.endswith((_DOES_NOT_APPLY, _OTHER_TASK)) for reason in reasons)
        rewards = _numbers_in(results)
        report = self.report
        report.answers += len(results)
        report.failed += len(reasons)
        report.spread = pstdev(rewards) if rewards else math.nan
        for reason in reasons:
            if reason not in report.reasons and len(report.reasons) < _MAX_REASONS:
                report.reasons.append(reason)
                _log.info("a completion has no reward: %s", reason)
        return [math.nan if isinstance(result, str) else result for result in results]


def _comparable(episodes: Sequence[Episode], rows: list[int]) -> list[list[int]]:
    """Return the rows of a group in lists whose episodes have one task."""
    by_task: dict[str, list[int]] = {}
    for row in rows:
        by_task.setdefault(episodes[row].observation, []).append(row)
    return list(by_task.values())


def _weighted_sum(scorers: Sequence[Scorer], results: Sequence[Result]) -> Result:
    """Return an episode's reward. A scorer that returned None does not apply; any other fault costs the reward."""
    terms = []
    for scorer, result in zip(scorers, results, strict=True):
        if not isinstance(result, str):
            terms.append(scorer.weight * result)
        elif result != NO_REWARD:
            return result if result.startswith(scorer.name) else f"{scorer.name}: {result}"
    return math.fsum(terms) if terms else f"{', '.join(scorer.name for scorer in scorers)} {_DOES_NOT_APPLY}"


def _numbers_in(results: Sequence[Result]) -> list[float]:
    return [result for result in results if not isinstance(result, str)]


def as_losses(rewards: Sequence[float]) -> RowLosses:
    """Return the negative rewards. A row with NaN has the count 0."""
    values = torch.tensor(rewards, dtype=torch.float64)
    return RowLosses(-values.nan_to_num(), (~values.isnan()).long())


def in_pairs(ones: Sequence[Episode], others: Sequence[Episode]) -> list[Episode]:
    """Return groups of two, with an episode of each list."""
    return [episode for pair in zip(ones, others, strict=True) for episode in pair]
