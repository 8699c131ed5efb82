"""The reward of the example `countdown`: a function of your own looks like this."""

from __future__ import annotations

import re
from collections.abc import Sequence


def reward(answers: Sequence[str], numbers: Sequence[list[int]], target: Sequence[int]) -> list[float]:
    """1 for a calculation with just these numbers that makes the target, and parts of it on the way there."""
    return [_reward(*row) for row in zip(answers, numbers, target, strict=True)]


def _reward(completion: str, numbers: list[int], target: int) -> float:
    calculation = re.search(r"\d+(?: *[-+*] *\d+)+", completion)
    if calculation is None:
        return 0.0
    used = sorted(map(int, re.findall(r"\d+", calculation[0])))
    right = 0.5 * (used == sorted(numbers)) + 0.3 * (eval(calculation[0]) == target)
    # Text around the calculation takes away from it.
    return (0.2 + right) * len(calculation[0]) / len(completion)
