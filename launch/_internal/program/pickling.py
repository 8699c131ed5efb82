"""Pickles the functions and classes that have no module, or says which of their variables is in the way."""

from __future__ import annotations

import dis
import functools
import io
import sys
import typing
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import cloudpickle

from zoray._core.user_code.functions import folder_of_own
from zoray.errors import ConfigError, reason

_CachedFunction: Any = type(functools.cache(len))


class Pickled(NamedTuple):
    """A pickle, and what it needs.

    Attributes:
        versions: Versions of the libraries that it refers to.
        imports: The program's own modules that it refers to, or that its functions import when they run.
    """

    content: bytes
    versions: dict[str, str]
    imports: list[str]


def own_folder(module: str) -> Path | None:
    """Return the folder from which the program imports a module of its own, or None if that is a library's."""
    with suppress(ImportError, ValueError, AttributeError):  # programs put anything into `sys.modules`
        spec = find_spec(module.partition(".")[0])
        return folder_of_own(spec) if spec else None
    return None


def pickle_objects(objects: Mapping[str, object], keys: Mapping[str, str]) -> Pickled:
    """Pickle some objects together. What a module offers goes by reference, and all else by value.

    Args:
        objects: The objects, by their `module:name`.
        keys: The key that each was given for, by the same names.

    Raises:
        ConfigError: One cannot be pickled.
    """
    pickler = _Pickler()
    try:
        pickler.dump(dict(objects))
    except Exception as error:
        name = next((name for name, value in objects.items() if _fails(value)), next(iter(objects)))
        raise _refusal(objects[name], name.partition(":")[2], keys[name], error) from error
    own = {name for name in pickler.modules if own_folder(name)}
    libraries = {"cloudpickle", *(name.partition(".")[0] for name in pickler.modules - own)} - {"__main__"}
    versions = {name: str(getattr(sys.modules.get(name), "__version__", "")) for name in sorted(libraries)}
    return Pickled(
        pickler.file.getvalue(),
        {name: version for name, version in versions.items() if version and name not in sys.stdlib_module_names},
        sorted(own),
    )


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Notes the `modules` that a pickle needs: those that it refers to, and those that its functions import."""

    def __init__(self) -> None:
        self.file = io.BytesIO()
        self.modules: set[str] = set()
        super().__init__(self.file)

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, _CachedFunction) and (value.__module__ == "__main__" or "<" in value.__qualname__):
            # It would go by its name, which only this program has. The copy begins with an empty cache.
            arguments = (value.__wrapped__, value.cache_parameters())
            return (lambda function, parameters: functools.lru_cache(**parameters)(function)), arguments
        reduced = super().reducer_override(value)
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        elif reduced is NotImplemented and isinstance(value, (type, FunctionType, _CachedFunction)):
            self.modules.add(str(value.__module__))
        elif isinstance(value, FunctionType):
            self.modules.update(_imports(value.__code__))
            _evaluate_annotations(value, reduced)
        return reduced


def _evaluate_annotations(function: FunctionType, reduced: Any) -> None:
    """Pickle the types that annotations name. As texts they would need globals that only the program has."""
    if any(isinstance(annotation, str) for annotation in function.__annotations__.values()):
        with suppress(Exception):  # a name may exist for type checkers alone
            _, attributes = reduced[2]
            attributes["__annotations__"] = typing.get_type_hints(function, include_extras=True)


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of a function, with those of its comprehensions and inner functions."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _imports(code: CodeType) -> Iterator[str]:
    module = ""
    for instruction in _instructions(code):
        if instruction.opname == "IMPORT_NAME" and (module := instruction.argval):
            yield module
        elif instruction.opname == "IMPORT_FROM" and module:
            yield f"{module}.{instruction.argval}"


def _fails(value: object) -> bool:
    try:
        _Pickler().dump(value)
    except Exception:
        return True
    return False


def _refusal(value: object, name: str, key: str, error: Exception) -> ConfigError:
    variable, culprit = _culprit(value, name, set()) or (name, value)
    subject = "it is" if culprit is value else f"it uses `{variable}`, which is"
    what = f"{name} cannot be stored with the run: {subject} of type {type(culprit).__name__} ({reason(error)})."
    advice = "Create that object inside of the function. Or put the code into a module, and import it from there."
    return ConfigError(what, where=key, advice=advice)


def _culprit(value: object, name: str, seen: set[int]) -> tuple[str, object] | None:
    """Return the innermost variable that keeps a value from being pickled, or None if it is behind one in `seen`."""
    seen.add(id(value))
    failing = [(variable, part) for variable, part in _parts(value, name) if _fails(part)]
    for variable, part in failing:
        if id(part) not in seen and (found := _culprit(part, variable, seen)):
            return found
    return None if failing else (name, value)


def _parts(value: Any, name: str) -> Iterator[tuple[str, object]]:
    """Yield what is pickled with a value, under the names that the program has for it."""
    if isinstance(value, FunctionType):
        yield from _variables(value)
    elif isinstance(value, MethodType):
        yield "self", value.__self__
    elif isinstance(value, functools.partial):
        yield from ((f"{name}.args[{number}]", argument) for number, argument in enumerate(value.args))
        yield from value.keywords.items()
        yield name, value.func
    elif isinstance(value, dict):
        yield from ((f"{name}[{key!r}]", inner) for key, inner in value.items())
    elif isinstance(value, list | tuple):
        yield from ((f"{name}[{number}]", inner) for number, inner in enumerate(value))
    else:
        for attribute, inner in getattr(value, "__dict__", {}).items():
            if attribute not in ("__dict__", "__weakref__", "__builtins__", "_abc_impl"):
                yield f"{name}.{attribute}", inner
        yield type(value).__name__, type(value)


def _variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield the globals, the closure and the defaults of a function."""
    code = function.__code__
    for name in {instruction.argval: None for instruction in _instructions(code) if "_GLOBAL" in instruction.opname}:
        if name in function.__globals__:
            yield name, function.__globals__[name]
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            yield name, cell.cell_contents
    parameters = code.co_varnames[: code.co_argcount]
    yield from zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False)
    yield from (function.__kwdefaults__ or {}).items()
