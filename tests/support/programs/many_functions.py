"""Pickles functions and classes of many kinds, as `zoray.train` does, into the file that its argument names.

The pickle has one function, which raises unless all of them work.
"""

import asyncio
import enum
import functools
import math
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from launch.program.pickling import pickle_objects


@dataclass(frozen=True, order=True)
class Point:
    x: int
    y: int = 2


@dataclass(slots=True)
class Route:
    name: str
    points: list[Point] = field(default_factory=list)
    length: int = field(init=False, default=0)

    def __post_init__(self):
        self.length += len(self.points)


class Pair(NamedTuple):
    left: int
    right: int = 5


class Color(enum.Enum):
    RED = 1


class Base:
    def value(self):
        return 1


class Child(Base):
    __secret = 10

    def value(self):
        return super().value() + self.__secret

    @property
    def made(self):
        return Child()


def twice(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return 2 * function(*arguments)

    return wrapper


@twice
def root(number: "float", power=lambda: 1) -> float:
    # The comment stays behind.
    return math.sqrt(number) ** power()


def counter():
    count = 0

    def advance():
        nonlocal count
        count += 1
        return count

    return advance


def factorial(number):
    return number * factorial(number - 1) if number else 1


async def later[T](value: T) -> T:
    class Local:
        kept = value

    await asyncio.sleep(0)
    return Local.kept


more, less = (lambda number: number + 1), (lambda number: number - 1)
advance = counter()
NAMES = {Point(1): "one"}


def check():
    assert (more(1), less(1), root(9), factorial(4), advance(), advance()) == (2, 0, 6, 24, 1, 2)
    assert NAMES[Point(1, 2)] == "one" and replace(Point(1), y=3) > Point(1) and repr(Point(0)) == "Point(x=0, y=2)"
    assert Route("a") == Route("a", []) and Route("b", [Point(1)]).length == 1
    assert Pair(1)._replace(left=2) == (2, 5) and Color(1) is Color.RED and Child().made.value() == 11
    assert asyncio.run(later([letter for letter in "ab" if letter in {"a", "c"}])) == ["a"]


if __name__ == "__main__":
    pickled = pickle_objects({"pickled:check": check}, {"pickled:check": "task.reward"})
    Path(sys.argv[1]).write_bytes(pickled.content)
    print(pickled.python or "portable")
