"""Reward functions, most of which misbehave. They import nothing large, since each runs in a new process."""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Any


def variety(answers: Sequence[str]) -> list[float]:
    """Share of an answer's letters that are different ones; a reward."""
    return [len(set(answer)) / max(1, len(answer)) for answer in answers]


def same(answers: Sequence[str]) -> list[float]:
    return [0.1] * len(answers)


_calls = count()


def late(answers: Sequence[str]) -> list[float]:
    """Tells answers apart from its fourth call on."""
    return same(answers) if next(_calls) < 3 else variety(answers)


def text(answers: Sequence[str]) -> Any:
    return "x" * len(answers)


def too_few(answers: Sequence[str]) -> Any:
    return [1.0]


def texts(answers: Sequence[str]) -> Any:
    return ["0.5"] * len(answers)


def not_a_number(answers: Sequence[str]) -> Any:
    return [float("nan"), None, 2]


def one_number(answers: Sequence[str]) -> Any:
    import numpy as np

    return np.array(0.5)


def huge(answers: Sequence[str]) -> Any:
    return [10**400, 1, 2]


def of_nothing(prompts: Sequence[str]) -> Any:
    return [1] * len(prompts)


def one_fails(answers: Sequence[str]) -> Any:
    return [1 / len(answer) for answer in answers]


def hangs(answers: Sequence[str]) -> Any:
    while True:
        pass


def ends(answers: Sequence[str]) -> Any:
    raise SystemExit(3)


def noisy(answers: Sequence[str]) -> Any:
    print("x" * 1_000_000)
    return [1, 2, 3]


def sometimes(answers: Sequence[str], prompts: Sequence[str]) -> Any:
    if "no film was" in prompts:
        raise ValueError("not this one")
    return variety(answers)


def with_judge(answers: Sequence[str], judge: Sequence[str]) -> Any:
    """Fails as long as there is no file `judge`."""
    Path(judge[0]).read_text()
    return variety(answers)


class Judge:
    """An object that is called like an async function."""

    async def __call__(self, answers: Sequence[str]) -> Any:
        return [1.0]


def edges(completions: Sequence[str], **columns: Any) -> Any:
    """Count the white space around each completion."""
    return [len(text) - len(text.strip()) for text in completions]


def long_ones(completions: Sequence[str]) -> Any:
    return [len(text) if len(text) > 1 else None for text in completions]


def hangs_at_b(answers: Sequence[str]) -> Any:
    if "b" in answers:
        threading.Event().wait()
    return [1] * len(answers)


def ends_at_b(answers: Sequence[str]) -> Any:
    return ends(answers) if "b" in answers else [1] * len(answers)


def nan_at_b(answers: Sequence[str]) -> Any:
    return [float("nan") if answer == "b" else 1 for answer in answers]


def raises_at_b(answers: Sequence[str]) -> Any:
    return [1 / (answer != "b") for answer in answers]


def some_prompts(answers: Sequence[str], prompts: Sequence[str]) -> Any:
    """Give no signal for half of the prompts."""
    return [
        reward * (len(prompt) % 2 or prompt[0] == "a") for reward, prompt in zip(variety(answers), prompts, strict=True)
    ]


@functools.cache
def _wait_once():
    time.sleep(15)


def slow_at_first(answers):
    _wait_once()
    return variety(answers)


def counted(answers: Sequence[str], judge: Sequence[str]) -> list[float]:
    """`variety`, which adds a character for each answer to the file in the column `judge`."""
    with open(judge[0], "a") as file:
        file.write("x" * len(answers))
    return variety(answers)
