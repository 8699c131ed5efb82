"""Finds the functions of `task.tools` and the methods of `task.environment`, by the rules of TRL's `GRPOTrainer`."""

from __future__ import annotations

import inspect
import pickle
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, cast

from zoray.errors import ConfigError, reason
from zoray.user_code.calls import describe, required
from zoray.user_code.functions import import_function, import_name
from zoray.user_code.signatures import parameters_of
from zoray.user_code.values import dumps

ENVIRONMENT = "task.environment"
TOOLS = "task.tools"

LOST = b""
"""Stands for the pickle of an attribute that has none."""

_made: dict[int, tuple[object, type]] = {}
"""Each factory that this process has called, with the class of its result, by its `id`."""


@dataclass(frozen=True)
class Toolbox:
    """The names of a run's tools and of its environment. They are imported on first use.

    Attributes:
        folder: The key `task.functions_dir`.
    """

    tools: tuple[str, ...]
    environment: str | None
    folder: str | None

    @property
    def key(self) -> str:
        """Return the key to name in an error about all of them."""
        return ENVIRONMENT if self.environment else TOOLS

    def identity(self) -> str:
        """Return the names, each with a digest of its source."""
        keys = dict.fromkeys(self.tools, TOOLS) | ({self.environment: ENVIRONMENT} if self.environment else {})
        return ", ".join(import_function(name, key, self.folder)[1] for name, key in keys.items())

    def factory(self) -> Callable[[], Any] | None:
        """Return what makes an environment, if the task has one: its class, or any other callable."""
        return import_name(self.environment, ENVIRONMENT, self.folder) if self.environment else None

    def make(self) -> Any:
        """Return a new environment."""
        factory: Any = self.factory()
        environment = factory()
        _made[id(factory)] = factory, type(environment)
        return environment

    def environment_class(self) -> type | None:
        """Return the class of the environment, if there is one. As in TRL, a factory is called once to learn it.

        Raises:
            ConfigError: It cannot be imported, or is not an environment.
        """
        if self.environment is None:
            return None
        factory: Any = self.factory()
        if id(factory) in _made:
            found: Any = _made[id(factory)][1]
        else:
            found = self._first_class(factory)
            _made[id(factory)] = factory, found
        if not callable(getattr(found, "reset", None)):
            advice = "give its class `def reset(self, **row)`, which begins an episode"
            what = f"{self.environment} makes a {found.__name__}, which has no method reset."
            raise ConfigError(what, where=ENVIRONMENT, advice=advice)
        return cast(type, found)

    def _first_class(self, factory: Any) -> type:
        if not callable(factory):
            advice = "give a class, or a function that returns an instance: each episode needs its own"
            raise ConfigError(f"{self.environment} is not a class or a function.", where=ENVIRONMENT, advice=advice)
        with suppress(ValueError):  # a built-in class has no signature
            if needed := required(parameters_of(factory).values()):
                what = f"{self.environment} is made without arguments, and needs {needed[0]!r}."
                advice = "give it a default, or let the class take it in reset, as a column"
                raise ConfigError(what, where=ENVIRONMENT, advice=advice)
        found = factory.func if isinstance(factory, partial) else factory
        if isinstance(found, type):
            return found
        try:
            return type(factory())
        except Exception as error:
            what = f"{self.environment} makes no environment: {describe(error)}."
            raise ConfigError(what, where=ENVIRONMENT, advice="correct it") from error

    @property
    def has_reward(self) -> bool:
        """Return whether the environment scores its episodes."""
        return hasattr(self.environment_class(), "get_reward")

    @property
    def has_step(self) -> bool:
        """Return whether the environment has `step(text)`. With other arguments, `step` is a tool, as it is in TRL."""
        step = getattr(self.environment_class(), "step", None)
        parameters = list(parameters_of(step).values())[1:] if inspect.isfunction(step) else []
        names = [each.name for each in parameters if (each.name, each.kind) != ("thought", each.KEYWORD_ONLY)]
        return names == ["text"]

    def methods(self) -> dict[str, Callable[..., Any]]:
        """Return the environment's methods that are tools, unbound."""
        if (environment := self.environment_class()) is None:
            return {}
        reserved = ("reset", "get_reward", "step") if self.has_step else ("reset", "get_reward")
        members = inspect.getmembers(environment, inspect.isfunction)
        return {name: method for name, method in members if not name.startswith("_") and name not in reserved}

    def functions(self) -> dict[str, Callable[..., Any]]:
        """Return the functions of `task.tools`, by the name that the model calls.

        Raises:
            ConfigError: One cannot be imported, or two tools have one name.
        """
        functions: dict[str, Callable[..., Any]] = {}
        for name in self.tools:
            function = import_name(name, TOOLS, self.folder)
            if not inspect.isroutine(function):
                what = f"{name} is {type(function).__name__}, not a function."
                raise ConfigError(what, where=TOOLS, advice=f"name functions here, and a class in {ENVIRONMENT}")
            if function.__name__ in functions.keys() | self.methods().keys():
                raise ConfigError(f"Two tools have the name {function.__name__}.", where=TOOLS, advice="rename one")
            functions[function.__name__] = function
        return functions

    def code(self) -> list[object]:
        """Return all that an episode runs. A factory is not called for this."""
        factory = self.factory()
        made = [_made[id(factory)][1]] if id(factory) in _made else []
        return [*(import_name(name, TOOLS, self.folder) for name in self.tools), factory, *made]

    def schemas(self) -> list[dict[str, Any]]:
        """Return the JSON schema of each tool, which transformers makes of its type hints and its docstring.

        Raises:
            ConfigError: A tool lacks those.
        """
        from transformers.utils.chat_template_utils import get_json_schema

        methods = self.methods()
        schemas = []
        for name, tool in (self.functions() | methods).items():
            try:
                schemas.append(get_json_schema(tool))
            except Exception as error:  # transformers has several classes for it, and type hints may raise anything
                advice = "give it type hints, and a docstring with an entry for each argument under `Args:`"
                if name == "step" and name in methods:
                    advice += "; if it is to get the model's whole turn, write `def step(self, text)`"
                elif name in methods:
                    advice += "; if it is no tool, begin its name with _"
                where = ENVIRONMENT if name in methods else TOOLS
                what = f"The tool {name} has no schema: {reason(error)}."
                raise ConfigError(what, where=where, advice=advice) from error
        return schemas

    def check_columns(self, columns: Collection[str]) -> None:
        """Raise ConfigError if `reset` needs an argument that is not among the columns of the data."""
        environment: Any = self.environment_class()
        parameters = list(parameters_of(environment.reset).values())[1:] if environment else []
        if missing := [name for name in required(parameters) if name not in columns]:
            what = f"The reset of {self.environment} needs {missing[0]!r}; the columns are {', '.join(columns)}."
            advice = f"give the training and held-out data a column {missing[0]!r}, or rename the argument"
            raise ConfigError(what, where=ENVIRONMENT, advice=advice)


@dataclass(frozen=True)
class EnvironmentCopy:
    """An environment at the end of its episode. In the process of a reward function, it unpickles as an instance.

    Attributes:
        attributes: What `pickled_attributes` returns.
    """

    toolbox: Toolbox
    attributes: dict[str, bytes]

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return _instance, (self.toolbox, self.attributes)


def pickled_attributes(environment: object, of_class: Collection[str] = ()) -> dict[str, bytes]:
    """Return the pickle of each attribute of an environment, or `LOST`, and that of its class as `__class__`.

    Args:
        of_class: Attributes of the class that are copied too, because episodes change them.
    """
    slots = [name for name, member in inspect.getmembers(type(environment), inspect.ismemberdescriptor)]
    attributes = {}
    for name in ("__class__", *getattr(environment, "__dict__", ()), *slots, *of_class):
        if hasattr(environment, name):
            attributes[name] = LOST
            with suppress(Exception):
                attributes[name] = dumps(getattr(environment, name))
    return attributes


def _instance(toolbox: Toolbox, attributes: Mapping[str, bytes]) -> object:
    toolbox.factory()  # so that the modules of its classes are found
    values = {}
    for name, content in attributes.items():
        with suppress(Exception):
            values[name] = pickle.loads(content)
    environment: Any = values.pop("__class__", None) or toolbox.environment_class()
    if lost := attributes.keys() - values.keys() - {"__class__"}:
        # Neither the class's own value nor the default of a `getattr` may pass for the episode's.
        members = {name: property(partial(_refuse, name)) for name in lost}
        environment = type(environment)(environment.__name__, (environment,), {**members, "__slots__": ()})
    instance = environment.__new__(environment)
    for name, value in values.items():
        with suppress(AttributeError):  # of the class, and the instance has only slots
            object.__setattr__(instance, name, value)
    return instance


def _refuse(name: str, environment: object) -> NoReturn:
    raise RuntimeError(
        f"the environment's attribute {name!r} cannot be pickled, so no reward function gets it; read it in get_reward"
    )
