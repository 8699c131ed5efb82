"""Loads a stored pickle although Zoray has changed since it was written.

A pickle names a class by the private module that defines it, even if the user's code has imported it from `zoray`. And
it holds a script's `TaskSection` with the keys and the validators that its base had then.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

_PACKAGES = ("zoray", "actors", "launch")

_PUBLIC = ("zoray", "zoray.rewards", "zoray.errors", "zoray.spsa.update.exact")
"""The modules whose names the manual offers. The last one is `zoray.exact`."""

_PRIVATE_HOMES = {
    "check_paths": "zoray.schema.section",
    "copied": "zoray.user_code.functions",
    "from_environment": "zoray.user_code.secret_references",
    "invalid": "zoray.schema.section",
    "syntax_error": "zoray.schema.prompt",
}
"""What Zoray itself puts into pickles, and has moved: the calls that restore code, and the validators of a task."""


class Unpickler(pickle.Unpickler):
    """Finds what is no longer in one of Zoray's modules by its name."""

    def find_class(self, module: str, name: str) -> Any:
        """Return a class or a function, wherever Zoray has it today."""
        if name in ("subimport", "import_with_old_names") and module.startswith(("cloudpickle.", "zoray.")):
            return _import  # a pickled module is a call of one of these with its name
        if name == "_class_setstate" and module.startswith("cloudpickle."):
            return partial(_fill_class, super().find_class(module, name))
        try:
            return super().find_class(module, name)
        except (ImportError, AttributeError):
            home = _home_of(name.partition(".")[0]) if _is_ours(module) else None
            if home is None:
                raise
            return super().find_class(home, name)


def _fill_class(set_state: Callable[[type, Any], object], cls: Any, state: tuple[dict[str, Any], object]) -> None:
    """Give an empty class its pickled attributes. A section of the configuration keeps what it has just inherited."""
    if not any(_is_ours(base.__module__) and hasattr(base, "__pydantic_fields__") for base in cls.__mro__):
        set_state(cls, state)
        return
    keys, private, decorators = cls.__pydantic_fields__, cls.__private_attributes__, cls.__pydantic_decorators__
    set_state(cls, state)
    attributes = state[0]
    own = {*attributes, *attributes.get("__annotations__", ())}

    def merged(inherited: dict[str, Any], pickled: dict[str, Any]) -> dict[str, Any]:
        return inherited | {name: value for name, value in pickled.items() if name in own}

    # A key that the base has lost, or that comes from a plain class, is still in the run's config.yaml.
    cls.__pydantic_fields__ = merged(cls.__pydantic_fields__ | keys, cls.__pydantic_fields__)
    cls.__private_attributes__ = merged(cls.__private_attributes__ | private, cls.__private_attributes__)
    for kind in (field.name for field in fields(decorators)):
        setattr(decorators, kind, merged(getattr(decorators, kind), getattr(cls.__pydantic_decorators__, kind)))
    cls.__pydantic_decorators__ = decorators
    cls.model_rebuild(force=True)


def _import(module: str) -> ModuleType:
    """Import a module. One that `zoray` offers, such as `exact`, is found wherever it was."""
    if _is_ours(module):
        with suppress(AttributeError):
            offered = getattr(import_module("zoray"), module.rpartition(".")[2])
            if isinstance(offered, ModuleType):
                return offered
    return import_module(module)


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] in _PACKAGES


def _home_of(name: str) -> str | None:
    """Return the module that has a name today."""
    public = (module for module in _PUBLIC if name in dir(import_module(module)))
    return _PRIVATE_HOMES.get(name) or next(public, None)
