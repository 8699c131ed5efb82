"""Pickles a program's functions and classes with the state that they use, or says which variable is in the way.

A run imports copies of the program's modules, so that pools find their classes and functions by name. Loading the
pickle then gives each variable that is in use the value that it has now, also in those modules and their classes.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import functools
import io
import operator
import os
import random
import sys
import threading
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import cloudpickle

from launch.program.annotations import evaluate_annotations, readable_annotations, with_class_annotations
from launch.program.sources import bytecode_of, source_of, without_generated_methods
from zoray.errors import ConfigError, reason
from zoray.user_code.functions import copied, folder_of_own
from zoray.user_code.pickles import STUB
from zoray.user_code.portable import PYTHON, load_code
from zoray.user_code.secret_references import with_references
from zoray.user_code.variables import instructions

_CachedFunction: Any = type(functools.cache(len))

_STATELESS = (FunctionType, _CachedFunction, type(threading.Lock()), type(threading.RLock()), threading.Semaphore)
"""What an import makes as well as the program had it."""

_DEPTH = 3
"""Levels of a value that cannot be pickled in which parts are looked for that can."""


class Pickled(NamedTuple):
    """A pickle, and what it needs.

    Attributes:
        python: The only Python that can load it, or nothing if it has the source of all its functions.
        versions: Versions of the libraries that it refers to.
        imports: The program's own modules that it refers to, or that its functions import when they run.
        restores: Those of them in which it sets variables.
        early: For some of them, the pickle of each variable that the definitions of their classes read.
        left_out: The variables of those modules that cannot be pickled.
    """

    content: bytes
    python: str
    versions: dict[str, str]
    imports: list[str]
    restores: set[str]
    early: dict[str, dict[str, bytes]]
    left_out: list[str]


def own_folder(module: str) -> Path | None:
    """Return the folder from which the program imports a module of its own, or None if that is a library's."""
    with suppress(ImportError, ValueError, AttributeError):  # programs put anything into `sys.modules`
        spec = find_spec(module.partition(".")[0])
        return folder_of_own(spec) if spec else None
    return None


def pickle_objects(objects: Mapping[str, object], keys: Mapping[str, str]) -> Pickled:
    """Pickle some objects together, with the state that they use. What a library offers goes by reference.

    Args:
        objects: The objects, by their `module:name`.
        keys: The key that each was given for, by the same names.

    Raises:
        ConfigError: One cannot be pickled.
    """
    uses = _Uses()
    without_module = {name: value for name, value in objects.items() if name.startswith(f"{STUB}:")}
    try:
        for module, _, variable in (name.partition(":") for name in objects if name not in without_module):
            uses.add_variable(module, variable)
        content = uses.dumps(without_module)
        if assignments := uses.assignments():
            content = uses.dumps(without_module | {"": assignments})
    except Exception as error:
        name = next((name for name, value in objects.items() if _fails(value)), next(iter(objects)))
        raise _refusal(objects[name], name.partition(":")[2], keys[name], error) from error
    own = {name for name in uses.modules if own_folder(name)}
    libraries = {"cloudpickle", *(name.partition(".")[0] for name in uses.modules - own)} - {"__main__"}
    versions = {name: str(getattr(sys.modules.get(name), "__version__", "")) for name in sorted(libraries)}
    return Pickled(
        with_references(content),
        PYTHON if uses.lacks_source else "",
        {name: version for name, version in versions.items() if version and name not in sys.stdlib_module_names},
        sorted(own),
        uses.restores,
        uses.early(),
        uses.left_out,
    )


def starts_run(module: ModuleType) -> bool:
    """Return whether a module is still being imported, so that importing its copy would start another run."""
    return bool(getattr(module.__spec__, "_initializing", False))


@dataclass(frozen=True)
class _Call:
    """Unpickles as the result of a call."""

    function: Callable[..., object]
    arguments: tuple[object, ...]

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self.function, self.arguments


class _Uses:
    """What some objects use, as pickling them shows.

    Attributes:
        modules: Those that their pickle refers to, or that its functions import.
        names: All names in the code of those functions.
        holders: The program's modules that they have as objects, of which any of `names` may be an attribute.
        classes: The classes of the program's modules, which an import defines.
    """

    def __init__(self) -> None:
        self.modules: set[str] = set()
        self.names: set[str] = set()
        self.holders: set[str] = set()
        self.classes: dict[type, None] = {}
        self.restores: set[str] = set()
        self.left_out: list[str] = []
        self.lacks_source = False
        self.source_of = functools.cache(source_of)
        self.is_own = functools.cache(lambda name: name in sys.modules and own_folder(name) is not None)
        self._variables: dict[tuple[str, str], None] = {}
        self._picklable: dict[int, tuple[object, bool]] = {}

    def dumps(self, value: object) -> bytes:
        """Return a pickle, and note what it uses."""
        file = io.BytesIO()
        _Pickler(file, self).dump(value)
        return file.getvalue()

    def is_picklable(self, value: object) -> bool:
        """Return whether a value can be pickled, and note what it uses."""
        if id(value) not in self._picklable:
            self._picklable[id(value)] = value, True  # for the trial itself
            try:
                self.dumps(value)
            except Exception:
                self._picklable[id(value)] = value, False
        return self._picklable[id(value)][1]

    def add_variable(self, module: str, name: str) -> None:
        """Note a variable of one of the program's modules, if it has one of that name."""
        self.modules.add(module)
        if name in vars(sys.modules[module]) and not _is_special(name):
            self._variables[module, name] = None

    def assignments(self) -> list[_Call]:
        """Return the calls that give the copies of the modules all the state that is in use."""
        calls: list[_Call] = []
        done: set[object] = set()
        while True:
            takes_any = not self.names.isdisjoint(("getattr", "vars", "__dict__"))
            for holder in sorted(self.holders):
                for name in list(vars(sys.modules[holder])):
                    if takes_any or name in self.names:
                        self.add_variable(holder, name)
            variables = [variable for variable in self._variables if variable not in done]
            classes = [owner for owner in self.classes if owner not in done]
            if not variables and not classes:
                return calls
            done.update(variables, classes)
            for module, name in variables:
                self.restores.add(module)
                calls += self._set(_Call(copied, (module,)), name, vars(sys.modules[module])[name], module)
            for owner in classes:
                self.restores.add(owner.__module__)
                self.is_picklable(owner.__bases__)
                for name, value in list(vars(owner).items()):
                    if self._is_state(owner, name, value):
                        calls += self._set(owner, name, value, f"{owner.__module__}.{owner.__qualname__}")

    def early(self) -> dict[str, dict[str, bytes]]:
        """Return the pickles of the data that the definitions of the classes read, by module and name."""
        pickles: dict[str, dict[str, bytes]] = {}
        for module in sorted({owner.__module__ for owner in self.classes}):
            variables = vars(sys.modules[module])
            defined = {owner.__name__ for owner in self.classes if owner.__module__ == module}
            nodes = ast.walk(ast.parse(Path(variables["__file__"]).read_bytes()))
            for node in (node for node in nodes if isinstance(node, ast.ClassDef) and node.name in defined):
                for name in _names_in_definition(node):
                    if name in variables and not (callable(variables[name]) or isinstance(variables[name], ModuleType)):
                        with suppress(Exception):  # then the import has to make it
                            content = _Uses().dumps(variables[name])
                            pickles.setdefault(module, {})[name] = with_references(content)
        return pickles

    def _set(self, owner: object, name: str, value: Any, label: str, depth: int = _DEPTH) -> Iterator[_Call]:
        """Yield the call that sets an attribute. If its value cannot be pickled, set those of its parts that can."""
        if self.is_picklable(value):
            yield _Call(setattr, (owner, name, value))
            return
        imported = _Call(getattr, (owner, name))
        yield imported  # fails if the import has not made it
        label = f"{label}.{name}"
        self._look_into(value, _DEPTH)
        is_plain = isinstance(value, SimpleNamespace) or self.is_own(type(value).__module__)
        if isinstance(value, dict):
            for key, inner in value.items():
                if self.is_picklable((key, inner)):
                    yield _Call(operator.setitem, (imported, key, inner))
                elif not isinstance(inner, _STATELESS):
                    self.left_out.append(f"{label}[{key!r}]")
        elif is_plain and depth and hasattr(value, "__dict__"):
            for attribute, inner in vars(value).items():
                for call in self._set(imported, attribute, inner, label, depth - 1):
                    # The class may be frozen.
                    yield _Call(object.__setattr__, call.arguments) if call.function is setattr else call
        elif not isinstance(value, _STATELESS):
            self.left_out.append(label)

    def _look_into(self, value: object, depth: int) -> None:
        """Note what the parts of a value use, such as the function within a decorator that has a lock."""
        for _, part in list(_parts(value, "")):
            if not self.is_picklable(part) and depth:
                self._look_into(part, depth - 1)

    def _is_state(self, owner: type, name: str, value: Any) -> bool:
        """Return whether an attribute of a class is the program's, and not one that Python or a library has made."""
        if not (_is_special(name) or name == "_abc_impl" or issubclass(owner, enum.Enum | tuple)):
            return not isinstance(value, MemberDescriptorType)
        if name == "__annotate_func__":
            return False
        function = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
        if not isinstance(function, FunctionType) or function.__code__.co_filename == "<string>":
            return False
        module = function.__globals__.get("__name__")
        return bool(module == "__main__" or self.is_own(module))


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles functions by value, unless they are a library's. Those of a module share its variables."""

    def __init__(self, file: io.BytesIO, uses: _Uses) -> None:
        self._uses = uses
        super().__init__(file)

    def reducer_override(self, value: Any) -> Any:
        uses = self._uses
        if name := _global_generator(value):  # as in `from random import choice`; no episode would seed a copy
            return resolve_name, (name,)
        if value is os.environ:  # as in `from os import environ`; a copy would have all variables
            return resolve_name, ("os:environ",)
        if isinstance(value, functools.cached_property):  # it has a lock
            return type(value), (value.func,), {"attrname": value.attrname}
        if isinstance(value, typing.ForwardRef):  # it may have all variables of its module
            return typing.ForwardRef, (value.__forward_arg__,)
        if value is dataclasses.MISSING:  # a copy would count as a default
            return resolve_name, ("dataclasses:MISSING",)
        if isinstance(value, CodeType):
            if source := uses.source_of(value):
                return load_code, (PYTHON, bytecode_of(value), source)
            uses.lacks_source = True
        if isinstance(value, ModuleType):
            uses.modules.add(value.__name__)
            if uses.is_own(value.__name__):
                uses.holders.add(value.__name__)
                return copied, (value.__name__,)
        elif isinstance(value, (type, FunctionType, _CachedFunction)):
            return self._reduce_definition(value)
        return super().reducer_override(value)

    def _reduce_definition(self, value: Any) -> Any:
        uses = self._uses
        module = str(value.__module__)
        is_own = uses.is_own(module)
        if is_own and _is_offered(value):
            uses.add_variable(module, value.__qualname__)
            if isinstance(value, type) and not starts_run(sys.modules[module]):
                uses.classes[value] = None
                return copied, (module, value.__qualname__)
            if not isinstance(value, type) and not uses.is_picklable(value):
                return copied, (module, value.__qualname__)
        if isinstance(value, _CachedFunction) and (is_own or module == "__main__" or not _is_offered(value)):
            # It would go by its name, which may be only this program's. The copy begins with an empty cache.
            arguments = (value.__wrapped__, value.cache_parameters())
            return (lambda function, parameters: functools.lru_cache(**parameters)(function)), arguments
        if is_own and isinstance(value, type):
            return _portable_class(value, cloudpickle.cloudpickle._dynamic_class_reduce(value))
        reduced = self._dynamic_function_reduce(value) if is_own else super().reducer_override(value)
        if reduced is NotImplemented:
            uses.modules.add(module)
        elif isinstance(value, FunctionType):
            return self._with_globals(value, reduced)
        elif len(reduced) > 2:  # a class with its attributes, and not a built-in one
            return _portable_class(value, reduced)
        return reduced

    def _dynamic_function_reduce(self, function: FunctionType) -> Any:
        with readable_annotations(function):
            return super()._dynamic_function_reduce(function)

    def _with_globals(self, function: FunctionType, reduced: Any) -> Any:
        """Note what a function uses. If it is of a module, return it with that module's variables as its globals."""
        uses = self._uses
        imports = list(_imports(function.__code__))
        uses.modules.update(imports)
        uses.holders.update(filter(uses.is_own, imports))
        uses.names.update(step.argval for step in instructions(function.__code__) if isinstance(step.argval, str))
        evaluate_annotations(function, reduced)
        module = function.__globals__.get("__name__")
        if not uses.is_own(module) or vars(sys.modules[str(module)]) is not function.__globals__:
            return reduced
        make, (code, _, *arguments), (_, attributes), *_ = reduced
        assigns = any(step.opname == "STORE_GLOBAL" for step in instructions(function.__code__))
        if not (assigns or _is_offered(function)) and all(map(self._is_a_librarys, attributes["__globals__"].values())):
            return reduced  # such as a lambda in the module that calls `zoray.train`, which then needs no copy
        uses.modules.add(str(module))
        for name in sorted(attributes["__globals__"]):
            uses.add_variable(str(module), name)
        attributes["__globals__"] = {}
        return make, (code, _Call(vars, (_Call(copied, (module,)),)), *arguments), *reduced[2:]

    def _is_a_librarys(self, value: object) -> bool:
        """Return whether a value is a module, a class or a function of a library."""
        if not isinstance(value, ModuleType | type | FunctionType):
            return False
        module = value.__name__ if isinstance(value, ModuleType) else value.__module__
        return module != "__main__" and not self._uses.is_own(module)


def _portable_class(owner: type, reduced: Any) -> Any:
    return without_generated_methods(owner, with_class_annotations(owner, reduced))


def _is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _is_offered(value: Any) -> bool:
    """Return whether a function or a class is in its module under its own name."""
    with suppress(AttributeError, KeyError):
        return operator.attrgetter(value.__qualname__)(sys.modules[value.__module__]) is value
    return False


def _global_generator(value: object) -> str | None:
    """Return the name of the generator behind the functions of `random` or of NumPy, if a value is that."""
    if value is vars(random)["_inst"]:
        return "random:_inst"
    numpy = sys.modules.get("numpy.random.mtrand")
    return "numpy.random.mtrand:_rand" if numpy and value is vars(numpy)["_rand"] else None


def _names_in_definition(node: ast.AST) -> Iterator[str]:
    """Yield the names that a statement reads when it runs. The bodies of its functions do not run."""
    if isinstance(node, ast.Name):
        yield node.id
    later = node.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else []
    for child in ast.iter_child_nodes(node):
        if child not in later:
            yield from _names_in_definition(child)


def _imports(code: CodeType) -> Iterator[str]:
    module = ""
    for instruction in instructions(code):
        if instruction.opname == "IMPORT_NAME" and (module := instruction.argval):
            yield module
        elif instruction.opname == "IMPORT_FROM" and module:
            yield f"{module}.{instruction.argval}"


def _fails(value: object) -> bool:
    try:
        _Uses().dumps(value)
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
    for name in {instruction.argval: None for instruction in instructions(code) if "_GLOBAL" in instruction.opname}:
        if name in function.__globals__:
            yield name, function.__globals__[name]
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            yield name, cell.cell_contents
    parameters = code.co_varnames[: code.co_argcount]
    yield from zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False)
    yield from (function.__kwdefaults__ or {}).items()
