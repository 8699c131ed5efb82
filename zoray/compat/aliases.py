"""The names of earlier releases, so that programs written against them keep working.

moved.toml lists the modules that have moved, and aliases.toml all else. An import hook adds the old names to the
modules that had them, and stands in for modules that are gone. So no other module knows what it used to be called.
"""

from __future__ import annotations

import functools
import inspect
import sys
import tomllib
from collections.abc import Callable, Sequence
from enum import Enum
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from pathlib import Path
from pkgutil import resolve_name
from types import CodeType, ModuleType
from typing import Any

from zoray._core.evaluation import LOSS, REWARD

TABLE: dict[str, dict[str, Any]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
_ROOT = Path(__file__).parents[2]


def install() -> None:
    """Make the old names importable."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
    for name in TABLE.keys() & sys.modules.keys():
        _add_aliases(sys.modules[name])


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
        sys.modules[module.__name__] = import_module(_moved()[module.__name__])

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m NAME` runs."""
        return compile(f"import runpy; runpy.run_module({_moved()[name]!r}, run_name='__main__')", name, "exec")


def _star(module: ModuleType) -> list[str]:
    """Return what `from module import *` takes."""
    return list(vars(module).get("__all__") or (name for name in vars(module) if not name.startswith("_")))


class _Package(ModuleType):
    """Stands for a package that has moved. It is an object of its own, because its modules may now be anywhere."""

    def __getattr__(self, name: str) -> Any:
        home = import_module(_moved()[self.__name__])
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
        _add_aliases(module)


class _PresentModule(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_aliases(module)


def _add_aliases(module: ModuleType) -> None:
    entry = TABLE[module.__name__]

    def old_name(name: str) -> Any:
        if name == "__all__":
            others = _star(import_module(entry["module"])) if "module" in entry else []
            return [*_star(module), *others, *entry.get("names", {})]
        if name in entry.get("names", {}):
            return resolve_name(entry["names"][name])
        if "module" in entry and not name.startswith("__"):
            return getattr(import_module(entry["module"]), name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module).setdefault("__getattr__", old_name)
    remote = entry.get("remote", False)
    for path, renamed in entry.get("arguments", {}).items():
        _wrap(module, path, functools.partial(_with_old_arguments, renamed=renamed), remote)
    for path, adapter in entry.get("calls", {}).items():
        _wrap(module, path, resolve_name(adapter), remote)
    # Last, so that a method's old name takes its old arguments too.
    for path, new in entry.get("members", {}).items():
        class_name, old = path.split(".")
        owner = getattr(module, class_name)
        if new in _DERIVED:
            setattr(owner, old, _DERIVED[new])
        else:
            _alias_member(owner, old, new)


def _wrap(module: ModuleType, path: str, decorator: Callable[[Any], Any], remote: bool) -> None:
    *owners, name = path.split(".")
    owner = functools.reduce(getattr, owners, module)
    wrapper = decorator(getattr(owner, name))
    setattr(owner, name, _with_open_signature(wrapper) if remote else wrapper)


def _with_open_signature(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that hides what it wraps, because Ray checks remote calls against the innermost signature."""

    @functools.wraps(function)
    def method(self: object, *arguments: Any, **keywords: Any) -> Any:
        return function(self, *arguments, **keywords)

    del method.__wrapped__
    return method


def _alias_member(owner: Any, old: str, new: str) -> None:
    """Let programs read, set, call and override a member by its old name."""
    if inspect.isfunction(vars(owner).get(new)) or issubclass(owner, Enum):
        setattr(owner, old, getattr(owner, new))
    else:
        setattr(owner, old, property(attrgetter(new), lambda self, value: setattr(self, new, value)))
    earlier = inspect.getattr_static(owner, "__init_subclass__")

    def mirror(subclass: type, /, **keywords: Any) -> None:
        earlier.__get__(None, subclass)(**keywords)
        members = vars(subclass)
        if old in members and new not in members:
            setattr(subclass, new, members[old])
        elif old not in members and inspect.isfunction(members.get(new)):
            setattr(subclass, old, members[new])

    owner.__init_subclass__ = classmethod(mirror)
    for subclass in owner.__subclasses__():  # those of the same module are there already
        mirror(subclass)


def _with_old_arguments(function: Callable[..., Any], renamed: dict[str, str]) -> Callable[..., Any]:
    """Let a function take old keywords too, and the flag `rewards` in place of a `metric`."""
    parameters = list(inspect.signature(function).parameters)

    def converted(name: str, value: Any) -> Any:
        return (REWARD if value else LOSS) if name == "metric" and isinstance(value, bool) else value

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if "metric" not in parameters and renamed.keys().isdisjoint(keywords):
            return function(*arguments, **keywords)
        # `dataclasses.replace` adds today's name to an old one, which must win.
        keywords = {renamed.get(name, name): keywords[name] for name in sorted(keywords, key=renamed.__contains__)}
        positional = [*map(converted, parameters, arguments), *arguments[len(parameters) :]]
        return function(*positional, **{name: converted(name, value) for name, value in keywords.items()})

    vars(call).update(_renamed=renamed, _forms=[function])  # for the check of released signatures
    return call


def _estimator_from_flags(cls: Any) -> None:
    """Keep a `Method` subclass's estimator and the flags that once chose it in agreement."""
    flags = {"measures_curvature": "two_sided_with_curvature", "one_sided": "one_sided"}
    for flag, estimator in flags.items():
        if vars(cls).get(flag):
            cls.estimator = estimator
    for flag, estimator in flags.items():
        setattr(cls, flag, cls.estimator == estimator)


_DERIVED: dict[str, Any] = {
    "is None": None,
    "is False": False,
    "estimator from flags": classmethod(_estimator_from_flags),
    "metric is REWARD": property(lambda self: self.metric == REWARD),
    "engine is vLLM": property(lambda self: self.task.engine_name == "vllm"),
    "optimizer with moments": property(lambda self: self.optimizer if self.optimizer.fingerprint else None),
    "estimator of the keys": property(lambda self: resolve_name("zoray.compat._estimators:make_estimator")(self)),
    "folder set aside": lambda self: self.store.set_aside(),
    "rounded sketches": lambda self, step, batch, ranks, checkpointing=True: resolve_name(
        "zoray.compat._optimizers:rounded_pass"
    )(self, step, batch, ranks, checkpointing),
}
"""Members that are computed from today's."""


def with_old_keys(items: list[tuple[str, Any]]) -> dict[str, Any]:
    """Make a status's dict for `dataclasses.asdict`, with the flag `rewards` beside its `metric`."""
    fields = dict(items)
    if "metric" in fields:
        fields["rewards"] = fields["metric"]["name"] == REWARD.name
    return fields


NO_LEARNING_RATE = "depends on the model, and none is given"
"""Part of the message for a missing learning rate."""


def named(loss: float, rewards: bool) -> str:
    """Return `Metric.text`, with a flag for the metric."""
    return (REWARD if rewards else LOSS).text(loss)


def trainable_tag(value: Any) -> str:
    """Return which form `trainable` has: a `name`, `adapters` or `layer_cores`."""
    if isinstance(value, str) or value is None:
        return "name"
    return "adapters" if "lora" in dict(value) else "layer_cores"
