"""Loads a stored pickle although Zoray's private modules have moved since it was written.

A pickle names a class by the module that defines it, even if the user's code has imported it from `zoray`.
"""

from __future__ import annotations

import pickle
import re
from contextlib import suppress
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
        try:
            return super().find_class(module, name)
        except (ImportError, AttributeError):
            home = _home_of(module, name.partition(".")[0]) if _is_ours(module) else None
            if home is None:
                raise
            return super().find_class(home, name)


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
    """Return `zoray` for a public name. Otherwise return the one module that defines it, in a file of the old name."""
    if name in dir(import_module("zoray")):
        return "zoray"
    definition = re.compile(rf"^(class|def) {re.escape(name)}\b", re.MULTILINE)
    files = (file for package in _PACKAGES for file in (_ROOT / package).rglob(f"{module.rpartition('.')[2]}.py"))
    homes = [file for file in files if definition.search(file.read_text("utf-8"))]
    return ".".join(homes[0].relative_to(_ROOT).with_suffix("").parts) if len(homes) == 1 else None
