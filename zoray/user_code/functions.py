"""Imports the user's functions and classes by their names, `package.module:function`.

A module is looked for beside the run file, then where Python looks, then in the working directory. `sys.path` stays as
it is, so a user's `launch.py` or `json.py` never takes the place of another module.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import multiprocessing
import os
import re
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from importlib import import_module, invalidate_caches
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

from zoray.errors import ConfigError
from zoray.system.files import local_copy
from zoray.user_code.pickles import forget_pickles, is_stub, load_on_use
from zoray.user_code.restored import RestoringLoader, originals

SOURCE = ", source "
"""Separator between the name of a user's function and the digest of its source."""

_REWARDS_DIGEST = "438a0e8e5adb6a5b"
"""Stands for the source of `zoray.rewards`. With another digest, resumed runs would discard their evaluations."""

_BUILT_IN = {"zoray.rewards": _REWARDS_DIGEST, "zoray.rewards.judge": "llm_judge"}
"""What stands for the source of Zoray's own functions: an upgrade is no edit of the user's function."""

_PACKAGE = "_beside_run_file"
"""The package of a user's module whose own name is taken, such as `launch` or `evaluate`."""

_may_import = ContextVar("may import the user's code", default=True)


class _UserModuleFinder:
    """Finds modules in the user's folder. They take the place of no library.

    They do take that of the user's modules elsewhere. Ray puts the working directory on `sys.path`, which has the
    originals of a run's copies, and a process with both would have each class twice.
    """

    def __init__(self) -> None:
        self.folder = ""
        self._names: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find a module of the folder. A copy that `zoray.train` has made gets the state of its original."""
        inside = os.path.join(self.folder, "")
        if path is None:
            spec = self._top_level(name)
        elif any(os.path.join(place, "").startswith(inside) for place in path):
            spec = PathFinder.find_spec(name, path)
        else:
            return None
        if spec and spec.origin and (original := originals(self.folder).get(spec.origin.removeprefix(inside))):
            spec.loader = RestoringLoader(name, spec.origin, self.folder, original)
            return spec
        return spec if path is None else None

    def _top_level(self, name: str) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, [self.folder])
        if spec is None:
            return None
        finders = [finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec")]
        if other := next(filter(None, (finder.find_spec(name, None) for finder in finders)), None):
            folder = folder_of_own(other)
            is_only_a_folder = spec.origin is None and other.origin is not None
            if folder is None or is_only_a_folder:
                return None
            if folder.resolve() == Path(self.folder).resolve() and not originals(self.folder):
                return None
        self._names.add(name)
        if spec.origin is None:  # the path of a namespace package would be computed again from sys.path
            elsewhere = other.submodule_search_locations if other else None
            spec.submodule_search_locations = [os.path.join(self.folder, name), *(elsewhere or ())]
        return spec

    def use(self, folder: str) -> None:
        """Find the modules of this folder, and forget those of another: a process may serve several runs."""
        if folder != self.folder:
            for name in [name for name in list(sys.modules) if name.partition(".")[0] in {*self._names, _PACKAGE}]:
                del sys.modules[name]
            self.folder = folder
            self._names.clear()
            forget_pickles()
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)
        if _PACKAGE not in sys.modules:
            spec = ModuleSpec(_PACKAGE, None, is_package=True)
            spec.submodule_search_locations = [folder]
            sys.modules[_PACKAGE] = module_from_spec(spec)
        invalidate_caches()
        # A process that `spawn` or `forkserver` starts has no finders of ours, and must import the user's module to
        # unpickle its work. multiprocessing sends it this mapping first, and has no public hook for that.
        vars(multiprocessing.current_process())["_config"][__name__] = self

    def __reduce__(self) -> tuple[Callable[[str], _UserModuleFinder], tuple[str]]:
        return _finder_of, (self.folder,)


_finder = _UserModuleFinder()


def _finder_of(folder: str) -> _UserModuleFinder:
    _finder.use(folder)
    return _finder


def copied(module: str, name: str = "") -> Any:
    """Return the run's copy of one of the program's modules, or a class or function of it. Stored pickles call this."""
    imported = import_module_of(module, _finder.folder)
    return attrgetter(name)(imported) if name else imported


def folder_of_own(spec: ModuleSpec) -> Path | None:
    """Return the folder that has a top-level module of the user's, or None if it is Zoray's or a library's."""
    source = spec.origin if spec.origin and spec.origin.endswith(".py") else None
    place = next(iter(spec.submodule_search_locations or ()), source)
    if spec.name in ("zoray", "actors", "launch", "__main__") or place is None or not os.path.exists(place):
        return None
    folder = Path(place).absolute().parent
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(folder.parts) or any(folder.glob("*.dist-info"))
    return None if is_installed or folder == Path(sysconfig.get_path("stdlib")) or _is_editable(spec.name) else folder


def _is_editable(top: str) -> bool:
    """Return whether a package is installed from its checkout, as `pip install -e` does."""
    from importlib import metadata  # slow to import, and seldom needed

    with suppress(metadata.PackageNotFoundError, ValueError):
        origin = json.loads(metadata.distribution(top).read_text("direct_url.json") or "{}")
        return bool(origin.get("dir_info", {}).get("editable"))
    return False


def has_module(folder: str | Path, name: str) -> bool:
    """Return whether a folder has the module of a function. Zoray's own functions are never looked for there."""
    parts = name.partition(":")[0].split(".")
    path = os.path.join(folder, *parts)
    return parts[0] != "zoray" and any(map(os.path.isfile, (f"{path}.py", os.path.join(path, "__init__.py"))))


def import_function(name: str, where: str, folder: str | None = None) -> tuple[Callable[..., Any], str]:
    """Return the function that `package.module:function` names, and its name with a digest of its source.

    Args:
        where: The key that names it, for errors.
        folder: The run's `task.functions_dir`.

    Raises:
        ConfigError: It cannot be imported here, or is not a function.
    """
    return import_name(name, where, folder), f"{name}{SOURCE}{digest_of_sources(sources_of(name, where, folder))}"


def sources_of(name: str, where: str, folder: str | None) -> dict[str, str]:
    """Return the sources that identify a function, by their modules. Arguments and errors are `import_function`'s."""
    function = import_name(name, where, folder)
    module = import_module_of(name, folder)
    if not callable(function):
        raise ConfigError(f"{name} is {type(function).__name__}, not a function.", where=where)
    # The function may be defined in another module than the one that is named. A stub has the digest of its pickles.
    is_stored = is_stub(module) or isinstance(module.__loader__, RestoringLoader)
    modules = {module} if is_stored else {module, inspect.getmodule(function) or module}
    try:
        return {module.__name__: source_of(module) for module in modules}
    except (OSError, TypeError) as error:
        what = f"{name} has no source, which replicas compare: {error}."
        raise ConfigError(what, where=where, advice="define it in a .py file") from error


def digest_of_sources(sources: Mapping[str, str]) -> str:
    """Return the short digest (hex) of what `sources_of` returns."""
    source = "".join(sorted(sources.values()))
    return source if source == _REWARDS_DIGEST else hashlib.sha256(source.encode()).hexdigest()[:16]


def source_of(module: ModuleType) -> str:
    """Return the source of a module that replicas compare, or raise what `inspect.getsource` does."""
    if isinstance(module.__loader__, RestoringLoader):  # its `__file__` may be the original
        return module.__loader__.get_source(module.__name__) or ""
    return _BUILT_IN.get(module.__name__) or inspect.getsource(module)


def is_model(name: str) -> bool:
    """Return whether a value of `task.reward` names a reward model: a folder, an address, or a model of the hub."""
    return "://" in name or ("/" in name and ":" not in name.rpartition("/")[2])


def models_of(task: Any) -> list[str]:
    """Return the reward models of a task's section."""
    reward = task.reward if task.kind == "reward" else None
    return [name for name in ([reward] if isinstance(reward, str) else reward or ()) if is_model(name)]


def with_models(task: Any, move: Callable[[str], object]) -> dict[str, Any]:
    """Return the change to a task's section that gives each reward model another path."""
    if not models_of(task):
        return {}
    if isinstance(task.reward, str):
        return {"reward": move(task.reward)}
    return {"reward": [move(name) if is_model(name) else name for name in task.reward]}


def short_name(name: str) -> str:
    """Return what the ledger and the metrics call a value of `task.reward`. A model's folder may move."""
    return name.rstrip("/").rpartition("/")[2]


def source_digests(names: Mapping[str, str], folder: str | None) -> list[str]:
    """Return the name and the source's digest of each of the user's classes among the values of some keys."""
    return [import_function(name, key, folder)[1] for key, name in names.items() if ":" in name]


def import_name(name: str, where: str, folder: str | None) -> Any:
    """Return what `package.module:name` names, or raise a `ConfigError` for the key `where`."""
    try:
        return getattr(import_module_of(name, folder), name.partition(":")[2])
    except ConfigError:
        raise
    except Exception as error:
        what = f"{name} cannot be imported: {type(error).__name__}: {error}"
        advice = "correct the name, or the code of the module"
        if isinstance(error, ModuleNotFoundError) and _is_dependency(error.name, name):
            advice = f"it imports {error.name}: install that on every machine, or put it beside the module"
        elif isinstance(error, ModuleNotFoundError):
            advice = (
                "every machine needs the module: put it beside the run file, name its folder in task.functions_dir, "
                "or submit with --working-dir"
            )
        raise ConfigError(what, where=where, advice=advice) from error


def _is_dependency(missing: str | None, name: str) -> bool:
    """Return whether a missing module is outside of the package that `package.module:name` names."""
    return missing is not None and missing.partition(".")[0] not in (_PACKAGE, re.split("[.:]", name)[0])


class NeedsCode(BaseException):
    """Ends a block of `without_code` that would import a name. No handler of a failed import catches it."""


@contextmanager
def without_code() -> Iterator[None]:
    """Raise `NeedsCode` in place of each import of the user's code, and so before any pickle is loaded."""
    token = _may_import.set(False)
    try:
        yield
    finally:
        _may_import.reset(token)


def import_module_of(name: str, folder: str | None = None) -> ModuleType:
    """Import the module of a function, and raise whatever that raises."""
    if not _may_import.get():
        raise NeedsCode(name)
    module = name.partition(":")[0]
    folder = folder and local_copy(folder)
    if folder is None or not has_module(folder, name):
        if has_module(os.getcwd(), name):
            _finder.use(os.getcwd())
        imported = import_module(module)
        if is_stub(imported):  # it is left from another run, and has that one's objects
            raise ModuleNotFoundError(f"No module named {module!r} in {folder}")
        return imported
    _finder.use(os.path.abspath(folder))
    is_free = _is_in(_finder.folder, module.partition(".")[0])
    imported = import_module(module if is_free else f"{_PACKAGE}.{module}")
    if is_stub(imported):
        load_on_use(imported, module, _finder.folder)
    return imported


def _is_in(folder: str, name: str) -> bool:
    """Return whether Python takes a top-level name for the module or package of a folder."""
    spec = getattr(sys.modules[name], "__spec__", None) if name in sys.modules else find_spec(name)
    if spec is None:
        return False
    paths = spec.submodule_search_locations or [spec.origin or ""]
    return any(os.path.realpath(os.path.dirname(path)) == os.path.realpath(folder) for path in paths)
