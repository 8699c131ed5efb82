"""Tools, environments and reward functions for the tests of episodes."""

import asyncio
import os
import random
import subprocess
import sys
import threading
import time
from pathlib import Path


def add(a: int, b: int) -> int:
    """Add two numbers.

    Args:
        a: One.
        b: The other.
    """
    return a + b


async def echo(text: str, times: int = 1) -> str:
    """Repeat a text.

    Args:
        text: The text.
        times: How often.
    """
    await asyncio.sleep(0)
    return text * times


def misbehave(how: str) -> str:
    """Fail.

    Args:
        how: In which way.
    """
    if how == "hang":
        threading.Event().wait()
    if how == "exit":
        print("last words", file=sys.stderr, flush=True)
        os._exit(1)
    raise KeyError(how)


def meet(folder: str, count: int) -> str:
    """Wait until that many episodes have called this.

    Args:
        folder: Where they meet.
        count: How many.
    """
    (Path(folder) / os.environ["ZORAY_EPISODE"]).touch()
    while len(os.listdir(folder)) < count:
        time.sleep(0.01)
    return "met"


def start_child() -> int:
    """Start a process that never ends."""
    return subprocess.Popen(["sleep", "1000"]).pid


def undocumented(a):
    return a


class Counter:
    """As in TRL's documentation."""

    def __init__(self):
        self.lock = threading.Lock()  # it has no pickle

    def reset(self, **kwargs) -> str | None:
        self.count = 0
        self.target = kwargs["target"]
        return f" The target is {self.target}."

    def increment(self, step: int) -> int:
        """Increment the counter.

        Args:
            step: Value to add.
        """
        self.count += step
        return self.count

    async def step(self, action: str) -> str:
        """Do nothing.

        Args:
            action: Anything.
        """
        return action

    async def get_reward(self) -> float:
        return float(self.count == self.target)


def counted(environments, **kwargs):
    return [environment.count for environment in environments]


def messages(completions, **kwargs):
    return [len(completion) for completion in completions]


class Game:
    """Its replies differ in length, and so do its episodes. It draws from the global generator."""

    def reset(self, prompt):
        self.texts = []
        return random.choice([None, " list", " of the file"])

    def step(self, text):
        self.texts.append(text)
        return None if len(text) % 5 == 0 else "the name " * random.randrange(3) + text[:2]

    def get_reward(self):
        return len(set("".join(self.texts))) / 10


class Fickle(Game):
    """Ends its process in some episodes, and quotes their text first."""

    def step(self, text):
        if len(text) % 4 == 1:
            print("a secret:", text, file=sys.stderr, flush=True)
            os._exit(1)
        return super().step(text)


class Parrot:
    """Replies with the cell `reply`, or fails in the method that the cell `fails` names."""

    def reset(self, reply="", fails="", opening=None):
        self.reply = reply
        self.fails = fails
        if fails == "reset":
            raise OSError("no server")
        return opening

    def step(self, text):
        return 7 if self.fails == "step" else self.reply.replace("ID", os.environ["ZORAY_EPISODE"])

    def get_reward(self):
        return float("nan") if self.fails == "get_reward" else 1


class WithoutReward:
    def reset(self):
        pass


class WithoutReset:
    pass


class WithArguments(Game):
    def __init__(self, address):
        pass


class WithOtherStep(Game):
    def step(self, action):
        pass


class WithColumn(Game):
    def reset(self, level):
        pass
