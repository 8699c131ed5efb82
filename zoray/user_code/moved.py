"""Loads a stored pickle although Zoray has changed since it was written.

A pickle names a class by the private module that defines it, even if the user's code has imported it from `zoray`. And
it holds a script's `TaskSection` with the keys and the validators that its base had then.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

_PACKAGES = ("zoray", "actors", "launch")

_ROOT = Path(str(import_module("zoray").__file__)).parents[1]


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
            home = _home_of(module, name.partition(".")[0]) if _is_ours(module) else None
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


def _home_of(module: str, name: str) -> str | None:
    """Return the module that offers a public name, or else the one that defines it. Its file's name breaks a tie."""
    for public in ("zoray", "zoray.rewards"):
        if name in dir(import_module(public)):
            return public
    definition = re.compile(rf"^(class|def) {re.escape(name)}\b", re.MULTILINE)
    files = (file for package in _PACKAGES for file in (_ROOT / package).rglob("*.py"))
    homes = [file for file in files if definition.search(file.read_text("utf-8"))]
    homes = [file for file in homes if file.stem == module.rpartition(".")[2]] or homes
    return ".".join(homes[0].relative_to(_ROOT).with_suffix("").parts) if len(homes) == 1 else None
