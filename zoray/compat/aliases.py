"""The names of earlier releases, so that programs written against them keep working.

moved.toml lists the modules that have moved, and aliases.toml the names that have left a module. An import hook stands
in for the old paths. It leaves a private module as it is written, until a program imports it by an old path.
"""

from __future__ import annotations

import functools
import pickle
import sys
import tomllib
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from zoray._core.evaluation import LOSS, REWARD, with_rewards_flag

TABLE: dict[str, dict[str, Any]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
_ROOT = Path(__file__).parents[2]


def install() -> None:
    """Make the old names importable."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


def import_with_old_names(name: str) -> ModuleType:
    """Import a module, and let it find the names that it had. Pickles call this."""
    module = import_module(name)
    if name in TABLE:
        module.__class__ = _ModuleWithOldNames
    return module


class Unpickler(pickle.Unpickler):
    """Reads the pickles of earlier releases too, which name a function by the private module that it was in."""

    def find_class(self, module: str, name: str) -> Any:
        """Return a class or function, and look among its module's old names only if it is no longer there."""
        if (module, name) == ("cloudpickle.cloudpickle", "subimport"):  # a pickled module
            return import_with_old_names
        if module in TABLE and not hasattr(import_module(module), name.partition(".")[0]):
            import_with_old_names(module)
        return super().find_class(module, name)


@functools.cache
def _moved() -> dict[str, str]:
    """Return moved.toml, which only programs with old names need."""
    return tomllib.loads(Path(__file__).with_name("moved.toml").read_text("utf-8"))


def former_submodule(package: str, name: str) -> ModuleType:
    """Return a module that was an attribute of its package once anything had imported it."""
    if not name.startswith("_") and any(f"{package}.{name}" in table for table in (_moved(), TABLE)):
        return import_module(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        top = name.partition(".")[0]
        if path is None or top not in ("zoray", "actors", "launch"):
            return None
        spec = PathFinder.find_spec(name, path)
        is_present = spec is not None and spec.origin is not None  # an old folder may be left, with its bytecode
        if is_present and "._" in name:
            return None
        if name not in TABLE and (is_present or name not in _moved()):
            return None
        if not any(Path(folder).resolve().is_relative_to((_ROOT / top).resolve()) for folder in path):
            return None  # a program's own package `launch` or `actors`
        if spec is not None and spec.origin is not None:
            spec.loader = _PresentModule(name, spec.origin)
            return spec
        if name not in _moved():
            return ModuleSpec(name, _FormerModule())
        if not any(old.startswith(f"{name}.") for old in _moved()):
            return ModuleSpec(name, _MovedModule())
        spec = ModuleSpec(name, _MovedPackage(), is_package=True)
        spec.submodule_search_locations = [str(_ROOT.joinpath(*name.split(".")))]
        return spec


class _MovedModule(Loader):
    def exec_module(self, module: ModuleType) -> None:
        # Python hands out what is in `sys.modules` afterwards. So a patch under the old name reaches the real module.
        sys.modules[module.__name__] = import_with_old_names(_moved()[module.__name__])

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m NAME` runs."""
        return compile(f"import runpy; runpy.run_module({_moved()[name]!r}, run_name='__main__')", name, "exec")


def _star(module: ModuleType) -> list[str]:
    """Return what `from module import *` takes."""
    return list(vars(module).get("__all__") or (name for name in vars(module) if not name.startswith("_")))


class _Package(ModuleType):
    """Stands for a package that has moved. It is an object of its own, because its modules may now be anywhere."""

    def __getattr__(self, name: str) -> Any:
        home = import_with_old_names(_moved()[self.__name__])
        if name == "__all__":
            return [name for name in _star(home) if not isinstance(getattr(home, name), ModuleType)]
        value = getattr(home, name, self)
        return former_submodule(self.__name__, name) if isinstance(value, ModuleType) else value

    def __setattr__(self, name: str, value: Any) -> None:
        home = import_module(_moved()[self.__name__])
        if not isinstance(value, ModuleType):
            setattr(home, name, value)
        elif isinstance(vars(home).get(name, value), ModuleType):  # `zoray.config.load` stays the function
            super().__setattr__(name, value)


class _MovedPackage(Loader):
    def exec_module(self, module: ModuleType) -> None:
        module.__class__ = _Package


class _FormerModule(Loader):
    def exec_module(self, module: ModuleType) -> None:
        module.__class__ = _ModuleWithOldNames


class _PresentModule(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.__class__ = _ModuleWithOldNames


class _ModuleWithOldNames(ModuleType):
    def __getattr__(self, name: str) -> Any:
        entry = TABLE[self.__name__]
        if name == "__all__":
            others = _star(import_module(entry["module"])) if "module" in entry else []
            return [*_star(self), *others, *entry.get("names", {})]
        if name in entry.get("names", {}):
            home, _, new = entry["names"][name].partition(":")
            return attrgetter(new)(import_with_old_names(home))
        if "module" in entry and not name.startswith("__"):
            return getattr(import_with_old_names(entry["module"]), name)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep the old names in a Ray worker, which gets the module with a function, and imports no old path."""
        return import_with_old_names, (self.__name__,)


with_old_keys = with_rewards_flag

NO_LEARNING_RATE = "depends on the model, and none is given"
"""Part of the message for a missing learning rate."""


def engine_of(objective: object) -> Any:
    """Return `Objective.engine`, which a program may set in place of the argument `engine` of a `Replica`."""
    return getattr(objective, "engine", None)


def named(loss: float, rewards: bool) -> str:
    """Return `Metric.text`, with a flag for the metric."""
    return (REWARD if rewards else LOSS).text(loss)


def trainable_tag(value: Any) -> str:
    """Return which form `trainable` has: a `name`, `adapters` or `layer_cores`."""
    if isinstance(value, str) or value is None:
        return "name"
    return "adapters" if "lora" in dict(value) else "layer_cores"
