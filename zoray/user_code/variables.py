"""Finds the state that the user's code keeps between calls: variables of its modules, closures and classes.

In one process, all code shares them. Here each reward has a process, and each episode a fork. This reads bytecode, so
it also works for pickled functions, and misses what is changed through another name.
"""

from __future__ import annotations

import dis
import gc
import inspect
import io
import logging
import os
import random
import re
import sys
import sysconfig
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from zoray.user_code.pickles import forget_pickles

_TAKING = frozenset({"pop", "popleft", "popitem", "remove"})
_CHANGING = _TAKING | {"append", "appendleft", "extend", "insert", "add", "update", "setdefault", "discard", "clear"}
"""The methods that change a container."""

_JOINED = re.compile(r"((?:LOAD|STORE)_FAST\w*)_((?:LOAD|STORE)_FAST\w*)")
"""The name of an instruction for two local variables."""

_NOT_FOR_FORKS = {
    "threading": ("Thread",),
    "queue": ("Queue", "SimpleQueue"),
    "socket": ("socket",),
    "subprocess": ("Popen",),
    "sqlite3": ("Connection",),
    "asyncio": ("AbstractEventLoop",),
}
"""Classes whose instances need a thread, which a fork lacks, or have a connection, which forks would share."""

_MAX_OBJECTS = 20_000
"""Number of the objects within a variable that are looked at."""

_LIBRARIES = (
    sysconfig.get_path("stdlib"),
    *(os.path.join(Path(__file__).parents[2], name, "") for name in ("zoray", "actors", "launch")),
)


@dataclass
class _Variable:
    """A variable, and what some code does with it.

    Attributes:
        writers: The functions that assign it, or change its value.
        is_advanced: Whether each use builds on the last one, as with a counter or a stack of tasks.
        is_read: Whether the code does more than to change it.
        is_renewed: Whether it is also changed in another way, as a `reset` would.
    """

    name: str
    value: Any
    writers: set[FunctionType] = field(default_factory=set)
    is_advanced: bool = False
    is_read: bool = False
    is_renewed: bool = False


class Variables:
    """The variables that some functions and classes use, also through the user's other functions.

    Attributes:
        texts, keys: The constant texts in that code, and those of them that it only uses as `mapping[text]`.
        locals: The names of the arguments and local variables that it reads.
    """

    def __init__(self, code: Iterable[object]) -> None:
        self.by_place: dict[tuple[int, str], _Variable] = {}
        self.texts: set[str] = set()
        self.locals: set[str] = set()
        self._not_keys: set[str] = set()
        self._seen: dict[tuple[int, int], object] = {}
        self._hidden: set[tuple[int, str]] = set()  # attributes of classes that instances assign for themselves
        self._pending: list[tuple[object, object]] = [(value, None) for value in code]
        while self._pending:
            self._inspect(*self._pending.pop())
        self.by_place = {place: each for place, each in self.by_place.items() if place not in self._hidden}
        self.keys = self.texts - self._not_keys
        self._generators = [
            (zlib.crc32(f"{variable.name}{path}".encode()), part)
            for variable in self.by_place.values()
            for path, part in _with_attributes(variable.value)
            if _is_generator(part)
        ]

    def seed(self, seed: int) -> None:
        """Seed the random generators among the variables, each differently. All forks would draw the same numbers."""
        for number, generator in self._generators:
            own = random.Random(f"{seed} {number}").getrandbits(32)
            if hasattr(generator, "bit_generator"):
                generator.bit_generator.state = type(generator.bit_generator)(own).state
            else:
                (getattr(generator, "manual_seed", None) or generator.seed)(own)

    def changed_in(self, owner: type) -> list[str]:
        """Return the attributes of a class that the code changes."""
        owners = set(map(id, owner.__mro__))
        return [name for (place, name), variable in self.by_place.items() if place in owners and variable.writers]

    def can_be_forked(self) -> bool:
        """Return whether no variable holds a thread, a connection or a file that is being read."""
        loaded = {sys.modules[module]: names for module, names in _NOT_FOR_FORKS.items() if module in sys.modules}
        kinds = (io.BufferedReader, *(getattr(module, name) for module, names in loaded.items() for name in names))
        return not any(issubclass(type(part), kinds) for each in self.by_place.values() for part in _within(each.value))

    def _visit(self, value: object, owner: object = None) -> None:
        self._pending.append((value, owner))

    def _inspect(self, value: Any, owner: object) -> None:
        """Read a function, or all of a class. `owner` is the class or the instance of a method."""
        if (id(value), id(owner)) in self._seen:
            return
        self._seen[id(value), id(owner)] = value
        kind = type(value)
        if kind is FunctionType and _is_own(value.__code__.co_filename):
            self._read(value, owner)
        if issubclass(kind, type):
            for member in (member for base in value.__mro__ for member in list(vars(base).values())):
                if type(member) in (FunctionType, classmethod, staticmethod, property):
                    self._visit(member, value)
        elif issubclass(kind, partial):
            self._visit(value.func)
            for name, argument in (*enumerate(value.args), *value.keywords.items()):
                self._use(id(value), str(name), argument)
        elif kind is MethodType:
            self._visit(value.__func__, value.__self__)
        elif kind is property:
            self._visit(value.fget, owner)
        elif kind is FunctionType or not _has_own_methods(kind):
            self._visit(inspect.getattr_static(value, "__wrapped__", None), owner)
            if kind in (classmethod, staticmethod):
                self._visit(value.__func__, owner)
        elif callable(value):
            self._visit(kind.__call__, value)

    def _use(self, place: int, name: str, value: object, label: str = "", owner: object = None) -> _Variable:
        variable = self.by_place.setdefault((place, name), _Variable(label or name, value))
        self._visit(value, owner if type(value) in (FunctionType, classmethod, property) else None)
        return variable

    def _read(self, function: FunctionType, owner: object) -> None:
        steps = list(instructions(function.__code__))
        for step, following in pairwise(steps):
            if step.opname == "LOAD_CONST" and isinstance(step.argval, str):
                self.texts.add(step.argval)
                if following.opname != "BINARY_SUBSCR" and following.argrepr != "[]":
                    self._not_keys.add(step.argval)
            elif "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
                self.locals.add(step.argval)
        # The steps of `a.b[c].append` all begin where `a` does.
        named = [step for step in steps if step.positions and step.positions.col_offset is not None]
        for _, chain in groupby(sorted(named, key=_beginning), _beginning):
            self._follow(function, owner, [step for step in chain if step.opname != "PUSH_NULL"])

    def _follow(self, function: FunctionType, owner: object, chain: list[dis.Instruction]) -> None:
        """Note the variable with which an expression begins, and what the expression does to it."""
        first = next((step for step in chain if any(map(step.opname.__contains__, ("GLOBAL", "DEREF", "FAST")))), None)
        if first is None:
            return
        name = first.argval
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        names = (step.argval for step in chain if step.opname.endswith(("_ATTR", "_METHOD")))
        attributes = [attribute for attribute in dict.fromkeys(names) if attribute != "__class__"]
        stores = {step.opname for step in chain if step.opname.startswith(("STORE_", "DELETE_"))} - {"STORE_FAST"}
        variable = None
        holder = owner if name in ("self", "cls", "type") else None
        if first.opname.endswith("_GLOBAL") and (name in function.__globals__ or first.opname == "STORE_GLOBAL"):
            variable = self._use(id(function.__globals__), name, function.__globals__.get(name))
        elif first.opname.endswith("_DEREF") and name in cells:
            with suppress(ValueError):  # it has no value yet
                variable = self._use(id(cells[name]), name, cells[name].cell_contents)
        is_of_instance = name == "self" and all(step.argval != "__class__" for step in chain)
        if is_of_instance and isinstance(owner, type) and len(attributes) == 1 and "STORE_ATTR" in stores:
            self._hidden.update((id(base), attributes[0]) for base in owner.__mro__)
            return
        while attributes and (holder is not None or (variable and _has_variables(variable.value))):
            variable = self._member(variable.value if variable else holder, attributes.pop(0))
            holder = None
        if variable:
            value = variable.value
            methods = set(attributes if isinstance(value, Iterable) or len(attributes) > 1 else ())
            counts = any(step.argrepr in ("+=", "-=") for step in chain) and _is_counter(value)
            takes = bool(methods & _TAKING) and not isinstance(value, Mapping)
            changes = bool(stores or methods & _CHANGING)
            if changes:
                variable.writers.add(function)
            variable.is_advanced |= (
                counts or takes or (isinstance(value, Iterator) and not isinstance(value, io.IOBase))
            )
            variable.is_read |= takes or not changes
            variable.is_renewed |= changes and not (counts or takes)

    def _member(self, holder: Any, name: str) -> _Variable | None:
        """Return a variable of one of the user's modules, classes or instances."""
        own = getattr(holder, "__dict__", {})
        if isinstance(holder, ModuleType):
            is_own = _is_own(own.get("__file__") or "") or isinstance(own.get(name), ModuleType)
            return self._use(id(own), name, own.get(name)) if is_own else None
        kind = holder if isinstance(holder, type) else type(holder)
        base = next((base for base in kind.__mro__ if name in vars(base)), None)
        label = f"{kind.__name__}.{name}"
        if holder is not kind and (name in own or base is None):
            return self._use(id(holder), name, own.get(name), label)
        return None if base is None else self._use(id(base), name, vars(base)[name], label, holder)


def unshared(episodes: Variables, scorers: Mapping[str, Variables]) -> list[str]:
    """Return a warning for each variable that works only in one process.

    Args:
        episodes: Those of the tools and the environment.
        scorers: Those of each reward function and judge, by its name.
    """
    warnings = [
        f"Each episode's process has its own copy of `{variable.name}`, so episodes may repeat each other's values. "
        "Take the task from a column, or draw it at random."
        for variable in episodes.by_place.values()
        if variable.is_advanced and variable.is_read and not variable.is_renewed
    ]
    for reader, read in scorers.items():
        for writer, written in {"A tool or the environment": episodes, **scorers}.items():
            for place, variable in written.by_place.items():
                own = read.by_place.get(place)
                # A cache or a client that both fill through one function is merely filled twice.
                if own and variable.writers - own.writers:
                    warnings.append(
                        f"{writer} changes `{variable.name}` in another process, so {reader} never sees that. "
                        "Keep it in an attribute of the environment, or compute it where it is needed."
                    )
    return warnings


def forget_own_modules() -> None:
    """Let the next import run the user's modules and pickles again. Libraries stay loaded."""
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in sys.modules.copy().items()}
    # A package with compiled parts, such as a library's checkout, cannot be imported twice.
    kept = {"__main__", *(name.partition(".")[0] for name, file in files.items() if str(file).endswith(".so"))}
    for name, file in files.items():
        if name.partition(".")[0] not in kept and isinstance(file, str) and os.path.isabs(file) and _is_own(file):
            parent, _, child = name.rpartition(".")
            getattr(sys.modules.get(parent), "__dict__", {}).pop(child, None)
            del sys.modules[name]
    forget_pickles()


def instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of a function, with those of its comprehensions and inner functions."""
    steps = list(dis.get_instructions(code))
    for step, following in zip(steps, [*steps[1:], steps[-1]], strict=True):
        yield from _halves(step, following)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from instructions(constant)


def _halves(step: dis.Instruction, following: dis.Instruction) -> Iterator[dis.Instruction]:
    """Yield an instruction, or the two that Python has joined in it. It has only the position of the first."""
    if not (joined := _JOINED.fullmatch(step.opname)):
        yield step
        return
    yield step._replace(opname=joined[1], argval=step.argval[0])
    begins = following if following.opname.endswith("_ATTR") else step
    yield step._replace(opname=joined[2], argval=step.argval[1], positions=begins.positions)


def _beginning(step: dis.Instruction) -> tuple[int, int]:
    assert step.positions is not None
    return step.positions.lineno or 0, step.positions.col_offset or 0


def _is_own(file: str) -> bool:
    """Return whether code of this file is the user's."""
    is_installed = "/site-packages/" in file or "/dist-packages/" in file
    return bool(file) and not is_installed and not file.startswith((*_LIBRARIES, "<frozen"))


def _has_own_methods(owner: type) -> bool:
    members = (member for base in owner.__mro__ for member in vars(base).values())
    return any(isinstance(member, FunctionType) and _is_own(member.__code__.co_filename) for member in members)


def _has_variables(value: object) -> bool:
    return issubclass(type(value), type | ModuleType) or _has_own_methods(type(value))


def _is_counter(value: object) -> bool:
    """Return whether a value is a number, or holds some from the start. An empty mapping may be by episode."""
    parts = getattr(value, "__dict__", value)
    held: Any = parts.values() if isinstance(parts, dict) else parts if isinstance(parts, list) else [parts]
    return any(isinstance(part, int | float) for part in held)


def _with_attributes(value: object) -> Iterator[tuple[str, Any]]:
    """Yield a value, the object of a method, and the attributes of an instance of the user's."""
    yield "", value
    if isinstance(value, MethodType | BuiltinMethodType):
        yield "", value.__self__
    elif _has_own_methods(type(value)):
        yield from getattr(value, "__dict__", {}).items()


def _is_generator(value: object) -> bool:
    """Return whether a value is a random generator, and not the one behind the functions of `random` or of NumPy."""
    kind = type(value)
    if issubclass(kind, random.Random):
        return value is not vars(random)["_inst"]
    if kind.__name__ not in ("Generator", "RandomState") or not kind.__module__.startswith(("numpy", "torch")):
        return False
    return value is not getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None)


def _within(value: object) -> Iterator[object]:
    """Yield a value and the data that it holds, the nearest first."""
    found = [value]
    seen = {id(value)}
    for part in found:
        yield part
        if len(found) < _MAX_OBJECTS and not issubclass(type(part), type | ModuleType | FunctionType | logging.Logger):
            inner = [each for each in gc.get_referents(part)[:_MAX_OBJECTS] if id(each) not in seen]
            seen.update(map(id, inner))
            found += inner
