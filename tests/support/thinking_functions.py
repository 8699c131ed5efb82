"""Rewards, judges, tools and environments for test_thinking.py and test_group_tasks.py."""

import dataclasses
import json
import os
import random
import threading
import uuid

import numpy as np


def record(answers, thoughts, completions, path, **others):
    with open(path[0], "w") as file:
        json.dump({"answers": answers, "thoughts": thoughts, "completions": completions}, file, default=repr)
    return [0.0] * len(answers)


def shorter_thought(first, second, thoughts):
    assert first == second == "42"
    return "first" if len(thoughts[0]) < len(thoughts[1]) else "second"


def right_answer(first, second):
    return "first" if first == "42" else "second" if second == "42" else "tie"


def same_task(prompt, first, second):
    """Fail unless both have the task of the prompt, which `step` has repeated."""
    assert all(prompt.endswith(turns[1]["content"]) for turns in (first, second))
    return "first" if first[0]["content"] > second[0]["content"] else "second"


@dataclasses.dataclass
class Fruit:
    name: str


def stock(kind: str) -> object:
    """Look up the stock.

    Args:
        kind: The type of the result.
    """
    results = {"rows": [("pear", 3)], "empty": [], "own": [Fruit("pear")], "tuple": (1,), "dict": {"a": 1}}
    return results.get(kind, [threading.Lock()])


def sample(text: str, count: int = 1, flags: list[bool] | None = None) -> str:
    """Return the arguments.

    Args:
        text: A text.
        count: A number.
        flags: A list.
    """
    return repr((text, count, flags))


class Listener:
    def reset(self):
        pass

    def step(self, text, *, thought):
        return f"{thought}|{text}"


class Global:
    def reset(self):
        self.task = f" Task {self._draw()}."
        return self.task

    def _draw(self):
        return random.random()

    def step(self, text):
        return self.task

    def get_reward(self):
        return int(os.environ["ZORAY_EPISODE"][:12], 16)


class Seeded(Global):
    def __init__(self):
        self.generator = random.Random(0)

    def _draw(self):
        return self.generator.random()


class Nested(Global):
    def __init__(self):
        self.parts = {"dealer": Fruit(np.random.default_rng())}

    def _draw(self):
        return self.parts["dealer"].name.random()


class Gymnasium(Global):
    def reset(self, seed=None):
        self.task = f" Task {random.Random(seed).random()}."
        return self.task


class Counting(Global):
    count = 0

    def _draw(self):
        self.count += 1
        return self.count


class Constant(Counting):
    def reset(self):
        self.task = str(self._draw())
        return " The rules."


class Unseeded(Global):
    def _draw(self):
        return uuid.uuid4()


class TwoTasks(Global):
    def _draw(self):
        return int(os.environ["ZORAY_EPISODE"], 16) % 2
