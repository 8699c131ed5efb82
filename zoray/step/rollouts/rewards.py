"""The objective of a reward task, for SPSA and for evaluations: an episode's loss is its negative reward."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

import torch
from torch import nn

from zoray.generation.generator import Generator
from zoray.ledger.evaluation import CompletionReport
from zoray.model.forward.batch import Batch, batch_device
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.modules import zeroed
from zoray.model.forward.objective import Losses, Objective
from zoray.model.forward.scaled import scaled_forwards
from zoray.shards.sweeps import Sweeps
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.player import Player
from zoray.step.rollouts.reward_function import RewardFunction
from zoray.step.rollouts.scoring import Scoring, as_losses, in_pairs
from zoray.step.rollouts.source import without_adapter
from zoray.step.rollouts.statistics import CompletionSums
from zoray.user_code.functions import SOURCE


class Rewarded(Objective):
    """Lets a player sample episodes, and scorers score them. `load_task` builds both."""

    needs_logits = False
    generates = True

    def __init__(self, player: Player, scoring: Scoring) -> None:
        super().__init__()
        self.player = player
        self.scoring = scoring
        self._waiting: list[Episode] = []

    @property
    def identity(self) -> str:
        """Return the names of the scorers, and after `SOURCE` the digests of the user's code."""
        functions = [scorer for scorer in self.scoring.scorers if isinstance(scorer, RewardFunction)]
        names = f"reward {', '.join(function.name for function in functions)}"
        sources = ", ".join(function.source for function in functions)
        if self.player.tools:
            sources += f", {self.player.tools.processes.identity}"
        for identity in filter(None, (scorer.identity for scorer in self.scoring.scorers if scorer not in functions)):
            name, _, source = identity.partition(SOURCE)
            names = f"{names.strip()}; {name}"
            sources = f"{source}, {sources}" if source else sources
        return f"{names}{SOURCE}{sources}"

    @property
    def generator(self) -> Generator:
        return self.player.generator

    @property
    def completions(self) -> list[str]:
        """Return the texts that were scored last."""
        return self.scoring.texts

    def use_store(self, store: Sweeps) -> None:
        self.scoring.processes = store
        self.generator.use_store(store)

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Play episodes at the perturbed weights, and return `losses_of` them."""
        return self.losses_of(self.player.with_model(model, batch, self.generator.temperature))

    def idle(self, model: nn.Module, batch: Batch, losses: Losses) -> None:
        """Play episodes that nothing scores or counts."""
        self.player.with_model(model, batch, self.generator.temperature)

    def losses_of(self, episodes: Sequence[Episode]) -> RowLosses:
        """Return the negative rewards, with the episodes' indices as `outputs`.

        If scorers compare, the episodes wait for `compared`: the other side of a direction may come in a later forward.
        """
        if not self.scoring.compares:
            return replace(self.scoring.losses(episodes), outputs=torch.arange(len(episodes)))
        first = len(self._waiting)
        self._waiting += episodes
        return replace(as_losses([0.0] * len(episodes)), outputs=torch.arange(first, len(self._waiting)))

    def minimized(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return the losses of one point of a pass unchanged, and note the best and the worst point for the report."""
        if not self.scoring.compares:
            first_row = _indices(losses)[0]
            self._note_point(losses, self.completions[first_row], is_first=first_row == 0)
        return losses

    def compared(self, costs: Sequence[RowLosses], batches: Sequence[Batch]) -> Sequence[RowLosses]:
        """If scorers compare, score each point against the other side of its direction, as ZO-RankSGD does."""
        if not self.scoring.compares:
            return costs
        sides = [[self._waiting[index] for index in _indices(cost)] for cost in costs]
        self._waiting = []
        episodes = [episode for pair in zip(sides[::2], sides[1::2], strict=True) for episode in in_pairs(*pair)]
        rewards = torch.tensor(self.scoring.rewards(episodes, 2), dtype=torch.float64).view(-1, 2)
        rewards[rewards.isnan().any(1)] = math.nan  # a side's reward says nothing without the other's
        by_direction = torch.split(rewards, [len(side) for side in sides[::2]])
        losses = [as_losses(of_side.tolist()) for pairs in by_direction for of_side in pairs.unbind(1)]
        scored = [(loss, side[0].text) for loss, side in zip(losses, sides, strict=True) if loss.counts.any()]
        for number, (loss, text) in enumerate(scored):
            self._note_point(loss, text, is_first=number == 0)
        return losses

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Return the losses of held-out prompts."""

        def play(temperature: float, base: bool) -> list[Episode]:
            with _as_base(model) if base else nullcontext():
                return self.player.with_model(model, batch, temperature)

        return self.scoring.held_out(play, self.generator.temperature, batch_device(batch))

    def for_bases(self, model: nn.Module, batches: Sequence[Batch], size: int) -> list[Episode]:
        """Return groups of `size` episodes at temperature 1, with advantages in [-1, 1], for subspace adapters."""
        episodes = [episode for batch in batches for episode in self.player.with_model(model, batch, 1.0, "bases")]
        self.scoring.start(self.scoring.scorers, batch_device(batches[0]))
        rewards = -self.scoring.losses(episodes, size).sums.view(-1, size)
        advantages = (rewards - rewards.mean(1, keepdim=True)).flatten()
        advantages /= advantages.abs().max().clamp(1e-9)
        for episode, advantage in zip(episodes, advantages.tolist(), strict=True):
            episode.advantage = advantage
        return episodes

    def report(self) -> CompletionReport:
        """Return what the user is told of the completions since the last call, those of evaluations too."""
        report = self.scoring.report
        report.tokens = self.generator.tokens
        self.scoring.report = CompletionReport(spread=report.spread)
        self.generator.tokens = 0
        return report

    def take_statistics(self) -> tuple[float, ...]:
        """Return the `CompletionSums` since the last call, as the numbers that a pass sends."""
        sums = self.scoring.sums
        self.scoring.sums = CompletionSums()
        return sums.numbers()

    def _note_point(self, losses: RowLosses, text: str, is_first: bool) -> None:
        """Keep a point's mean reward and its first completion, if it is the best or the worst of its pass."""
        report = self.scoring.report
        if is_first:
            report.best = (-math.inf, "")
            report.worst = (math.inf, "")
        point = (-losses.mean(), text)
        report.best = max(report.best, point)
        report.worst = min(report.worst, point)


def _indices(losses: RowLosses) -> list[int]:
    assert losses.outputs is not None
    return losses.outputs.tolist()


def _as_base(model: nn.Module) -> AbstractContextManager[None]:
    if hasattr(model, "peft_config") or scaled_forwards(model):
        return without_adapter(model)
    return zeroed(parameter for parameter in model.parameters() if parameter.requires_grad)  # subspace adapters
