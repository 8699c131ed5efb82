"""What a pass says of its completions, as a few numbers, and the columns that they give a step's row."""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, field, fields
from itertools import islice
from operator import attrgetter

OF_FUNCTION = "reward/"
"""Prefix of the column with a reward function's mean. The function's name follows."""


@dataclass(slots=True)
class EpisodeSums:
    """Sums over episodes.

    Attributes:
        tool_errors: Number of calls that raised an error, were malformed, hung, or ended their process.
        tool_seconds: Time that tools and environments took. Those of different episodes run at the same time.
        cut_replies: Number of replies that were too long.
    """

    turns: float = 0
    tool_calls: float = 0
    tool_errors: float = 0
    tool_seconds: float = 0
    cut_replies: float = 0


EPISODE_COLUMNS = tuple(each.name for each in fields(EpisodeSums))
"""The columns with the mean of an episode."""


@dataclass(slots=True)
class CompletionSums:
    """Sums over the completions of a pass.

    Attributes:
        cut: Number of completions that reached `max_new_tokens`.
        surprise: Sum of -log p over all sampled tokens. Its mean estimates the entropy.
        groups, silent_groups: Number of prompts, and of those whose completions all have one reward.
        commonest, repeats: Hash of the most frequent completion, and its count.
        rewards: A sum and a count for each reward function.
        episodes: All 0, unless the task has tools or an environment.
    """

    completions: float = 0
    tokens: float = 0
    cut: float = 0
    surprise: float = 0
    groups: float = 0
    silent_groups: float = 0
    commonest: float = 0
    repeats: float = 0
    rewards: list[float] = field(default_factory=list)
    episodes: EpisodeSums = field(default_factory=EpisodeSums)

    def count_episodes(self, episodes: Iterable[EpisodeSums]) -> None:
        """Add the `sums` of episodes. Only those with tools or an environment have counted anything."""
        rows = map(attrgetter(*EPISODE_COLUMNS), (self.episodes, *episodes))
        self.episodes = EpisodeSums(*map(sum, zip(*rows, strict=True)))

    def count_texts(self, texts: Sequence[str]) -> None:
        """Add completions."""
        ((text, repeats),) = Counter(text.strip() for text in texts).most_common(1)
        key = zlib.crc32(text.encode(errors="replace")) >> 8  # a float32 holds 24 bits
        self.completions += len(texts)
        self.repeats = repeats + (self.repeats if key == self.commonest else 0)
        self.commonest = key

    def count_rewards(self, function: int, rewards: Sequence[float]) -> None:
        """Add what the function of that number has returned."""
        self.rewards += [0.0] * (2 * function + 2 - len(self.rewards))
        self.rewards[2 * function] += sum(rewards)
        self.rewards[2 * function + 1] += len(rewards)

    def numbers(self) -> tuple[float, ...]:
        """Return the sums as they are sent."""
        *own, rewards, episodes = astuple(self)
        return (*own, *episodes, *rewards)

    @classmethod
    def of(cls, numbers: Sequence[float]) -> CompletionSums:
        """Undo `numbers`. Any count of them will do, as another machine has sent them."""
        rest = iter(numbers)
        own = {each.name: number for each, number in zip(fields(cls)[:-2], rest, strict=False)}
        episodes = EpisodeSums(*islice(rest, len(EPISODE_COLUMNS)))
        return cls(**own, rewards=list(rest), episodes=episodes)


def step_columns(
    passes: Sequence[CompletionSums], functions: Sequence[str], slopes: Iterable[float] = ()
) -> dict[str, float]:
    """Return the means over a step's passes. What was not measured has no column.

    Args:
        slopes: The slope of each direction of SPSA. Without groups, those that are 0 are the share without a signal.
    """
    total = CompletionSums.of([sum(values) for values in zip(*(sums.numbers() for sums in passes), strict=False)])
    ratios = {"completion_length": (total.tokens, total.completions)}
    if total.groups:
        ratios["cut_share"] = (total.cut, total.completions)
        ratios["no_signal_share"] = (total.silent_groups, total.groups)
        ratios["entropy"] = (total.surprise, total.tokens)
    else:
        known = [slope for slope in slopes if math.isfinite(slope)]
        ratios["no_signal_share"] = (known.count(0), len(known))
    if total.episodes.turns:
        ratios |= {name: (summed, total.completions) for name, summed in asdict(total.episodes).items()}
    for name, summed, count in zip(functions, total.rewards[::2], total.rewards[1::2], strict=False):
        ratios[OF_FUNCTION + name] = (summed, count)
    return {name: summed / count for name, (summed, count) in ratios.items() if count}


def by_function(columns: Mapping[str, float]) -> dict[str, float]:
    """Return the mean of each reward function in a step's row."""
    return {name.removeprefix(OF_FUNCTION): value for name, value in columns.items() if name.startswith(OF_FUNCTION)}
