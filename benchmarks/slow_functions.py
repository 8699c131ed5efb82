"""The environments, rewards and judge of benchmarks.rounds. They sleep, and their processes need no torch."""

import asyncio
import random
import time

_servers = asyncio.Semaphore(4)


class Even:
    """Takes 1 s for each reply."""

    def reset(self) -> None:
        """Begin an episode."""
        self.letters: set[str] = set()

    def step(self, text: str) -> str:
        """Note the letters of a turn."""
        time.sleep(self._seconds())
        self.letters |= set(text)
        return "Go on."

    def get_reward(self) -> float:
        """Reward different letters."""
        return len(self.letters)

    def _seconds(self) -> float:
        return 1.0


class Uneven(Even):
    """Takes 0.6 s on average, and sometimes several times as long. The episode's seed decides."""

    def _seconds(self) -> float:
        return random.expovariate(1 / 0.6)


def variety(completions: list[str], **_: object) -> list[float]:
    """Reward different letters, at once."""
    return [float(len(set(text))) for text in completions]


async def tested(answers: list[str]) -> float:
    """Take 0.25 s of one of four slots, as a program's tests would."""
    async with _servers:
        await asyncio.sleep(0.25)
    return len(set(answers[0]))


def ranked(completions: list[str]) -> list[int]:
    """Take 0.25 s to rank a group."""
    time.sleep(0.25)
    return sorted(range(len(completions)), key=lambda index: -len(set(completions[index])))
