"""Judges, some of which misbehave. They import nothing large, since each runs in a new process."""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Any


def longer(first: str, second: str) -> str:
    return "tie" if len(first) == len(second) else "first" if len(first) > len(second) else "second"


def length(answers: list[str]) -> list[float]:
    return [float(len(answer)) for answer in answers]


def by_length(completions: list[str]) -> list[list[int]]:
    lengths = sorted(set(map(len, completions)), reverse=True)
    return [[index for index, text in enumerate(completions) if len(text) == size] for size in lengths]


def likes_the_first(first: str, second: str) -> str:
    return "first"


def keeps_the_order(completions: list[str]) -> list[int]:
    return list(range(len(completions)))


def knows_the_row(prompt: str, first: str, second: str, wanted: str) -> str:
    return "first" if first == prompt + wanted else "second" if second == prompt + wanted else "tie"


def _misbehave(texts: list[str]) -> None:
    if "raise" in texts:
        raise ValueError("no opinion")
    if "exit" in texts:
        os._exit(1)
    if "hang" in texts:
        threading.Event().wait()


def moody(first: str, second: str) -> str | None:
    _misbehave([first, second])
    return None if first == "shy" else longer(first, second)


async def moody_async(first: str, second: str) -> str | None:
    if "hang" in (first, second):
        await asyncio.Event().wait()
    return moody(first, second)


async def ranks_groups_of_three(completions: list[str]) -> Any:
    assert len(completions) == 3
    _misbehave(completions)
    return [0, 0, 1] if "slip" in completions else by_length(completions)


def an_index(first: str, second: str) -> Any:
    return 0


def scores(completions: list[str]) -> Any:
    return [float(len(text)) for text in completions]


def takes_answers(answers: list[str]) -> Any:
    return []


def more_messages(first: list[dict[str, Any]], second: list[dict[str, Any]]) -> str:
    assert first[0]["role"] == second[0]["role"] == "assistant"
    return "tie" if len(first) == len(second) else "first" if len(first) > len(second) else "second"
