"""The samples of a policy gradient: a group of completions for each prompt, with rewards and advantages."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from statistics import fmean, stdev
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from zoray.errors import ConfigError
from zoray.spsa.methods.base import total
from zoray.step.rollouts.source import Source, reference_losses, without_adapter

if TYPE_CHECKING:
    import torch

    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica
    from zoray.step.rollouts.episodes import Episode
    from zoray.step.rollouts.rewards import Rewarded


_BACKWARD_TOKENS = 4096
"""Number of tokens at and above which a larger backward pass takes more memory, and no less time for a token."""


Row = list["Episode"]
"""Episodes with the same tokens."""


class TrainedRows(NamedTuple):
    """The episodes that are backpropagated. Equal ones share a row.

    Attributes:
        batch: Tokens of prompt and completion. Only the generated ones have labels.
        advantages: Sum over each row's episodes, float64 (rows,).
        counts: Number of each row's episodes, (rows,).
        sampled: Log-probability with which another engine sampled each token, or None if this model did.
        reference: The reference model's loss at each token, if a KL term needs it.
        by_token: Sum of `Episode.by_token` over each row's episodes, float64, in the shape of the labels.
    """

    batch: Batch
    advantages: torch.Tensor
    counts: torch.Tensor
    sampled: torch.Tensor | None = None
    reference: torch.Tensor | None = None
    by_token: torch.Tensor | None = None


class Rollouts(NamedTuple):
    """The groups of a pass.

    Attributes:
        rewards: Reward of every completion, or NaN.
        used: Number of completions that add to the gradient.
        rows: Their tokens, or None if no process of the replica has any.
    """

    rewards: list[float]
    used: int
    rows: TrainedRows | None = None


@dataclass(frozen=True)
class Groups(Source[Rollouts]):
    """Samples completions from the replica's own weights, and has the run's scorers score them.

    Attributes:
        size: Completions for each prompt.
        deviation_floor: See `advantages`.
        masks_truncated: Whether completions that reach `max_new_tokens` are left out of the gradient.
        with_reference: Whether the loss has a KL term, to which completions without an advantage add too.
    """

    size: int
    temperature: float = 1.0
    deviation_floor: float | None = None
    masks_truncated: bool = False
    with_reference: bool = False

    def start(self, replica: Replica) -> None:
        """Load a teacher, and start the engine that samples, unless the replica's model does."""
        rewarded = _rewarded(replica)
        rewarded.scoring.start(rewarded.scoring.scorers, replica.prepared_runner.device)
        if rewarded.player.sampler:
            rewarded.player.sampler.start()

    def samples(self, replica: Replica, step: int, batch: Batch) -> Rollouts:
        """Sample and score the groups of a batch of prompts."""
        rewards, episodes, used = self._scored(replica, step, batch)
        if not replica.memory.total(len(used)):
            return Rollouts(rewards, 0)
        # All processes of a sharded replica must take part in the backward pass of any.
        return Rollouts(rewards, len(used), self._rows(replica, used or episodes[:1]))

    def in_parts[T](self, replica: Replica, step: int, batch: Batch, work: Callable[[Rollouts], T]) -> Iterator[T]:
        """Sample and score once, and split only the rows that are trained. The first part has all rewards."""
        from zoray.model.forward.batch import Divisible

        rewards, episodes, used = self._scored(replica, step, batch)
        rows = _equal(used)

        def of_rows(part: Sequence[Row]) -> T:
            trained = [episode for row in part for episode in row]
            return work(Rollouts(rewards if part[0] is rows[0] else [], len(trained), self._rows(replica, trained)))

        limit = batch.max_tokens if isinstance(batch, Divisible) else None
        parts = _parts(rows, limit, replica)
        idle = None
        while replica.memory.total(len(parts)):
            if not parts:  # all processes of a sharded replica must take part in the backward pass of any
                idle = work(Rollouts(rewards, 0, self._rows(replica, episodes[:1])))
            elif isinstance(batch, Divisible) and not batch.lockstep:
                yield from _in_halves(parts.pop(0), of_rows)
            else:
                yield of_rows(parts.pop(0))
        if not rows:
            yield work(Rollouts(rewards, 0)) if idle is None else idle

    def inputs(self, samples: Rollouts) -> Batch:
        return samples.rows.batch if samples.rows else {}

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of held-out prompts."""
        rewarded = _rewarded(replica)

        def play(temperature: float, base: bool) -> list[Episode]:
            with without_adapter(replica.model) if base else nullcontext():
                return rewarded.player.with_replica(replica, batch, temperature, base)

        return rewarded.scoring.held_out(play, rewarded.generator.temperature, batch["prompt_ids"].device)

    def _scored(self, replica: Replica, step: int, batch: Batch) -> tuple[list[float], list[Episode], list[Episode]]:
        """Return the rewards, all episodes, and those that add to the gradient."""
        from zoray.model.forward.batch import in_parts

        rewarded = _rewarded(replica)

        def play(prompts: Batch, is_scored: bool = True) -> list[Episode]:
            rows = with_samples(prompts, self.size, replica.directions.run_seed, step)
            on_end = rewarded.scoring.early(self.size) if is_scored else None
            return rewarded.player.with_replica(replica, rows, self.temperature, on_end=on_end)

        # Another engine has its own memory, and schedules the rows within it.
        parts = [play(batch)] if rewarded.player.sampler else in_parts(batch, play, partial(play, is_scored=False))
        episodes = [episode for part in parts for episode in part]
        rewards = replica.memory.together(lambda: rewarded.scoring.of_groups(episodes, self.size))
        for first in () if rewarded.scoring.is_dense else range(0, len(episodes), self.size):
            group = slice(first, first + self.size)
            for episode, gain in zip(episodes[group], advantages(rewards[group], self.deviation_floor), strict=True):
                episode.advantage = gain
        used = [episode for episode, reward in zip(episodes, rewards, strict=True) if self._is_used(episode, reward)]
        return rewards, episodes, used

    def _rows(self, replica: Replica, episodes: Sequence[Episode]) -> TrainedRows:
        rows = trained_rows(episodes, self.temperature, replica.prepared_runner.device)
        sampled = rows.sampled if _rewarded(replica).player.sampler else None
        reference = reference_losses(replica, rows.batch).by_token if self.with_reference else None
        return rows._replace(sampled=sampled, reference=reference)

    def _is_used(self, episode: Episode, reward: float) -> bool:
        if math.isnan(reward) or (episode.is_cut and self.masks_truncated):
            return False
        return bool(episode.advantage) or any(episode.by_token or ()) or self.with_reference


def _rewarded(replica: Replica) -> Rewarded:
    """Return the objective that `load_task` has built for the replica's task."""
    from zoray.step.rollouts.rewards import Rewarded

    if not isinstance(replica.objective, Rewarded):
        what = "A policy gradient needs rewards, and the replica has another objective."
        raise ConfigError(what, where="loss", advice="give the replica the objective of a task of kind reward")
    return replica.objective


def backward_tokens(longest: int) -> int:
    """Return the default limit of one backward pass. It has room for a long prompt and several of its completions."""
    return max(_BACKWARD_TOKENS, 2 * longest)


def _equal(episodes: Sequence[Episode]) -> list[Row]:
    rows: dict[tuple[int, ...], Row] = {}
    for episode in episodes:
        rows.setdefault((*episode.prompt, *episode.tokens, *episode.labels), []).append(episode)
    return list(rows.values())


def _parts(rows: Sequence[Row], limit: int | None, replica: Replica) -> list[list[Row]]:
    """Return consecutive rows in parts of which the model reads at most `limit` tokens, or else a single row."""
    from zoray.model.forward.packing import can_pack_length

    limit = limit or backward_tokens(max((row[0].length for row in rows), default=0))

    def tokens(part: Sequence[Row]) -> int:
        episodes = [row[0] for row in part]
        width = max(episode.length for episode in episodes)
        if not (replica.prepared_runner.packed and can_pack_length(replica.model, width, width * len(part))):
            return width * len(part)
        prompts = {tuple(episode.prompt) for episode in episodes}
        return sum(map(len, prompts)) + sum(len(episode.tokens) for episode in episodes)

    parts: list[list[Row]] = []
    for row in rows:
        if parts and tokens([*parts[-1], row]) <= limit:
            parts[-1].append(row)
        else:
            parts.append([row])
    return parts


def _in_halves[T](rows: Sequence[Row], work: Callable[[Sequence[Row]], T]) -> Iterator[T]:
    """Yield `work(rows)`, or if that runs out of memory, the results of its halves."""
    from zoray.model.forward.batch import smallest_part, unless_out_of_memory

    if len(rows) == 1:
        with smallest_part(f"A prompt with one completion, of {rows[0][0].length} tokens,"):
            result = work(rows)
        yield result
    elif (whole := unless_out_of_memory(lambda: work(rows))) is not None:
        yield whole
    else:
        yield from _in_halves(rows[: len(rows) // 2], work)
        yield from _in_halves(rows[len(rows) // 2 :], work)


def with_samples(prompts: Batch, samples: int, run_seed: int, step: int) -> Batch:
    """Return each row `samples` times, with a seed that follows from the run, the step, the prompt and the sample.

    A prompt that the step has had before goes on with the next seeds of its sequence. In `groups`, all samples of a
    prompt have one seed, from which an environment draws their task.
    """
    import torch

    examples = prompts["examples"].tolist()
    repeats = prompts["repeats"].tolist() if "repeats" in prompts else [0] * len(examples)
    rows = {name: tensor.repeat_interleave(samples, 0) for name, tensor in prompts.items()}
    seeds = [
        np.random.default_rng((run_seed, step, example)).integers(2**62, size=(repeat + 1) * samples)[-samples:]
        for example, repeat in zip(examples, repeats, strict=True)
    ]
    draws = torch.from_numpy(np.concatenate(seeds))
    return rows | {"draws": draws, "groups": draws[::samples].repeat_interleave(samples)}


def advantages(rewards: Sequence[float], floor: float | None) -> list[float]:
    """Return each reward less the mean of its group. NaN stands for no reward, and gets 0.

    Args:
        floor: Term that is added to the group's standard deviation, which then divides them. None: no division.
    """
    known = [reward for reward in rewards if not math.isnan(reward)]
    if len(set(known)) < 2:
        return [0.0] * len(rewards)
    mean = fmean(known)
    divisor = 1.0 if floor is None else stdev(known) + floor
    return [0.0 if math.isnan(reward) else (reward - mean) / divisor for reward in rewards]


def trained_rows(episodes: Sequence[Episode], temperature: float, device: torch.device) -> TrainedRows:
    """Collate episodes. Equal ones become one row."""
    import torch
    from torch.nn.utils.rnn import pad_sequence

    from zoray.model.forward.batch import IGNORED, TEMPERATURE

    def padded(rows: Sequence[Sequence[float]], value: int) -> torch.Tensor:
        return pad_sequence([torch.tensor(row) for row in rows], batch_first=True, padding_value=value).to(device)

    equal = _equal(episodes)
    rows = [same[0] for same in equal]
    tokens = [row.prompt + row.tokens for row in rows]
    batch = {
        "input_ids": padded(tokens, 0),
        "attention_mask": padded([[1] * len(ids) for ids in tokens], 0),
        "labels": padded([row.labels for row in rows], IGNORED),
        TEMPERATURE: torch.tensor(temperature, device=device),
    }
    summed = [total([episode.advantage for episode in same]) for same in equal]
    by_token = None
    if any(episode.by_token for episode in episodes):
        by_token = torch.zeros(batch["labels"].shape, dtype=torch.float64)
        for row, same in zip(by_token, equal, strict=True):
            for episode in same:
                if episode.by_token:
                    row[len(episode.prompt) : episode.length] += torch.tensor(episode.by_token, dtype=torch.float64)
        by_token = by_token.to(device)
    return TrainedRows(
        batch,
        advantages=torch.tensor(summed, dtype=torch.float64, device=device),
        counts=torch.tensor([len(same) for same in equal], device=device),
        sampled=padded([[0.0] * len(row.prompt) + row.logprobs for row in rows], 0),
        by_token=by_token,
    )
