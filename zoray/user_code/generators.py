"""Seeds the random generators that an environment keeps, so that its task depends on a seed and not on its process."""

from __future__ import annotations

import random
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import MethodType
from typing import Any

from zoray.user_code.signatures import parameters_of

_DEPTH = 6
_VALUES = 2000
_ITEMS = 64
"""Bounds of the search: references from the environment, values in all, and items of a container."""

_LIBRARIES = sys.stdlib_module_names | {"numpy", "torch"}
"""Packages whose objects are not searched. Their own generators make ids and names, and no tasks."""

_PLAIN = (str, bytes, int, float, bool, type(None))


def seed_generators(environment: object, seed: int) -> None:
    """Seed the generators in an environment's attributes, and in those of the objects that it holds."""
    pending: deque[tuple[tuple[str, ...], Any]] = deque([((), environment)])
    seen = {id(environment): environment}
    while pending:
        path, value = pending.popleft()
        # By its path, because a generator that an earlier episode has left must not change the seeds of the others.
        if _seeded(value, seed ^ zlib.crc32(ascii(path).encode())) or len(path) == _DEPTH:
            continue
        for name, member in _members(value):
            if type(member) not in _PLAIN and id(member) not in seen and len(seen) < _VALUES:
                seen[id(member)] = member
                pending.append(((*path, name), member))


def seed_argument(reset: Callable[..., Any], row: Mapping[str, Any], seed: int) -> dict[str, int]:
    """Return the argument for a `reset` that takes a seed as Gymnasium's does, unless the data have one."""
    parameter = parameters_of(reset).get("seed")
    return {"seed": seed % 2**31} if parameter and parameter.default is None and "seed" not in row else {}


def _seeded(value: Any, seed: int) -> bool:
    """Seed a value if it is a generator, and return whether it is one."""
    kind = type(value)
    numpy = sys.modules.get("numpy.random")
    torch = sys.modules.get("torch")
    if issubclass(kind, random.Random):
        value.seed(seed)
    elif numpy and issubclass(kind, numpy.Generator):
        value.bit_generator.state = type(value.bit_generator)(seed).state
    elif numpy and issubclass(kind, numpy.RandomState):
        value.seed(seed % 2**32)
    elif torch and issubclass(kind, torch.Generator):
        value.manual_seed(seed)
    else:
        return False
    return True


def _members(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield what a value holds, by name. No code of the value runs."""
    kind = type(value)
    if kind in (dict, list, tuple) and len(value) <= _ITEMS:
        items = value.items() if kind is dict else enumerate(value)
        yield from ((str(key), item) for key, item in list(items) if type(key) in _PLAIN)
    elif kind is MethodType:
        yield "self", value.__self__
    elif str(kind.__module__).partition(".")[0] not in _LIBRARIES:
        with suppress(AttributeError):
            yield from list(object.__getattribute__(value, "__dict__").items())
