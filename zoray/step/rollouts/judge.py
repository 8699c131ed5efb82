"""`task.judge`: the reward of a completion is its wins less its losses against the others of its group.

Whatever is compared is shown in both orders, and each verdict counts half. So a judge's liking for a position cancels.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, combinations, pairwise
from typing import Self

from zoray.data.tasks.reward import Reward
from zoray.schema import RunConfig
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.scorer import Group, Scorer
from zoray.user_code.functions import SOURCE
from zoray.user_code.judges import Call, JudgeProcess, Verdict
from zoray.user_code.rewards import Result

_Contest = Sequence[Sequence[int]]
"""The different completions of a call, each as the rows that have it."""


class Judge(Scorer):
    """With SPSA, a group is a prompt's completions on both sides of a direction."""

    compares = True

    def __init__(self, name: str, process: JudgeProcess) -> None:
        self.name = name
        self._process = process

    @classmethod
    def of(cls, config: RunConfig, task: Reward) -> list[Self]:
        keys = task.settings
        if keys.judge is None:
            return []
        process = JudgeProcess(keys.judge, keys.reward_timeout, keys.functions_dir)
        task.warnings += process.match_arguments(task.columns)
        return [cls(keys.judge, process)]

    @property
    def identity(self) -> str:
        return f"judge {self.name}{SOURCE}{self._process.identity.partition(SOURCE)[2]}"

    def score_early(self, groups: Sequence[Group], batch: Sequence[Episode]) -> None:
        _, calls = self._contests(groups)
        self._process.begin(calls)

    def score(self, groups: Sequence[Group]) -> list[Result]:
        """Return each episode's wins less its losses, or the reason why none of its comparisons has a verdict.

        Equal episodes tie without a call. A contest counts only with the verdicts of both orders.
        """
        contests, calls = self._contests(groups)
        verdicts = self._process.verdicts(calls)
        sums: dict[int, float] = {}
        failures: dict[int, str] = {}
        for contest, forward, backward in zip(contests, verdicts[::2], verdicts[1::2], strict=True):
            for rows, result in zip(contest, _outcome(contest, forward, backward), strict=True):
                for row in rows:
                    if isinstance(result, str):
                        failures[row] = result
                    else:
                        sums[row] = sums.get(row, 0.0) + result
        return [sums[row] if row in sums else failures.get(row, 0.0) for row in range(sum(map(len, groups)))]

    def _contests(self, groups: Sequence[Group]) -> tuple[list[_Contest], list[Call]]:
        """Return the contests of the groups, and for each of them a call in either order."""
        episodes = [episode for group in groups for episode in group]
        shown = [episode.transcript or episode.answer for episode in episodes]
        thoughts = [episode.thought if self._process.takes_thoughts else "" for episode in episodes]
        contests: list[_Contest] = []
        for first, end in pairwise(accumulate(map(len, groups), initial=0)):
            equal: dict[str, list[int]] = {}
            for row in range(first, end):
                equal.setdefault(repr((shown[row], thoughts[row])), []).append(row)
            different = list(equal.values())
            contests += [different] if self._process.ranks and len(different) > 1 else combinations(different, 2)

        def call(order: _Contest) -> Call:
            episode = episodes[min(map(min, order))]
            firsts = [rows[0] for rows in order]
            completions = [shown[row] for row in firsts]
            return Call(episode.question, episode.cells, completions, [thoughts[row] for row in firsts])

        return contests, [call(order) for contest in contests for order in (contest, contest[::-1])]


def _outcome(contest: _Contest, forward: Verdict, backward: Verdict) -> Sequence[Result]:
    """Return the wins less the losses of each completion of a contest, from its verdicts in both orders."""
    if isinstance(forward, str) or isinstance(backward, str):
        return [forward if isinstance(forward, str) else str(backward)] * len(contest)

    def margin(places: Sequence[int], own: int) -> int:
        others = zip(contest, places, strict=True)
        return sum(len(rows) * ((places[own] < place) - (places[own] > place)) for rows, place in others)

    return [(margin(forward, own) + margin(backward[::-1], own)) / 2 for own in range(len(contest))]
