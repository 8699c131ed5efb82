"""The rewards, tools and environments that both sides get. Zoray imports them in its processes for users' code."""

import json
import os
import random

RECORD = "ZORAY_ORACLE_RECORD"
"""The environment variable with the file to which `recorded` appends."""

OF_TRAINER = ("trainer_state", "log_extra", "log_metric")


def recorded(**arguments):
    """Write down every argument. The reward follows from the tokens, and is sometimes None."""
    lists = {name: values for name, values in arguments.items() if isinstance(values, list)}
    if "environments" in lists:
        lists["environments"] = [[type(each).__name__, vars(each)] for each in lists["environments"]]
    with open(os.environ[RECORD], "a") as file:
        for values in zip(*lists.values(), strict=True):
            given = dict(zip(lists, values, strict=True)) | dict.fromkeys(arguments.keys() - lists.keys())
            file.write(json.dumps(given, default=repr) + "\n")
    return [sum(ids) % 7 / 4 if sum(ids) % 5 else None for ids in arguments["completion_ids"]]


async def rank(completions, level, **rest):
    """Return a completion's place in its group by length, which takes the whole group."""
    lengths = [(row, len(json.dumps(text, sort_keys=True))) for row, text in zip(rest["row"], completions, strict=True)]
    places = [sum(other < own for other in lengths if other[0] == own[0]) for own in lengths]
    return [None if value is None else place for place, value in zip(places, level, strict=True)]


def length(completions, **rest):
    return [len(str(completion)) for completion in completions]


def fragile(completions, **rest):
    return [6 / int(text) for text in completions]


def fragile_or_none(completions, **rest):
    return [6 / int(text) if int(text) else None for text in completions]


def not_a_number(completions, **rest):
    return [6 / int(text) if int(text) else float("nan") for text in completions]


_RESULTS = {"list": [("pear", 3)], "empty": [], "dict": {"a": [1, None]}, "none": None, "number": 2.0, "blank": ""}
_RESULTS |= {"special": "a<|im_end|>b", "long": " so" * 200}


def find(text: str, count: int = 0, share: float = 0.5, exact: bool = False, tags: list[str] | None = None):
    """Find.

    Args:
        text: A
        count: B
        share: C
        exact: D
        tags: E
    """
    if text == "error":
        raise KeyError("no 'such' thing")
    return _RESULTS.get(text, f"{text} {(text, count, share, exact, tags)!r}")


async def wait(text: str):
    """Wait.

    Args:
        text: A
    """
    return find(text)


def wait_in_turn(text: str):
    return find(text)


wait_in_turn.__name__ = wait_in_turn.__qualname__ = wait.__name__
wait_in_turn.__doc__ = wait.__doc__


class Silent:
    """An environment without tools."""

    def reset(self, **row):
        self.row = row
        self.notes = []
        return row["opening"]

    async def get_reward(self):
        return self.row["weight"]


class Notebook(Silent):
    def get_reward(self):
        return len(self.notes) / 2 if self.row["level"] else None

    def note(self, text: str):
        """Note.

        Args:
            text: A
        """
        self.notes.append(text)
        return len(self.notes)


class Lottery:
    def reset(self, **row):
        return f" {random.random()}"


class Echo:
    def reset(self, **row):
        return None

    def step(self, text: str):
        """Step.

        Args:
            text: A
        """
        return text if text == "Again." else None
