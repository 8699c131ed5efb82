"""The format of the functions and classes that `zoray.train` stores with a run.

They are named `module:name`, as all code of a run is, and lie in `task.functions_dir`. The program's own modules are
copied there. Objects without a module are pickled, and a *stub* stands for their module: it holds one literal, which
says in which pickle each name is. So a stub can be read without running anything. A pickle is named after its SHA-256,
and holds a mapping of `module:name` to objects. Loading it also sets the variables that they use in the copied modules.

A stub may also stand in place of one of the program's own modules.
"""

from __future__ import annotations

import ast
import hashlib
import io
import pickletools
import pprint
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, NotRequired, TypedDict

from zoray.errors import ConfigError, reason
from zoray.user_code.moved import Unpickler
from zoray.user_code.portable import PYTHON
from zoray.user_code.secret_references import MissingSecretError

STUB = "pickled"
"""The module of objects that have none of their own, such as lambdas and all that a script or a notebook defines.

It also has an entry `module:name` for each given object of a copied module, so that commands can avoid that import.
"""

STORED_CLASSES: dict[int, tuple[Path, int]] = {}
"""The arguments of `stored_class` for each class that a loaded pickle has defined, by the `id` of the class."""

_waiting: list[list[tuple[str, Entry, str]]] = []
"""For each `loading` that has not ended, the pickles to load: their folder, their entry and a name for errors."""

_HEAD = '"""Stands for objects that `zoray.train` has stored with cloudpickle. Loading them runs their code."""\n\n'
_VARIABLE = "__zoray_pickles__"
_FILE = re.compile(r"[0-9a-f]{64}\.pickle")
_MODULE = re.compile(r"\w+(\.\w+)*")


class Entry(TypedDict):
    """Where an object is, and what wrote it.

    Attributes:
        file: Name of the pickle.
        python: The only `PYTHON` that can load it, or nothing if it has the source of all its functions.
        versions: Versions of cloudpickle, and of the libraries that the pickle refers to.
        imports: Modules beside the stub that the pickle refers to, or that its code imports when it runs.
        metric: For the class of a task, the name and the sign of its metric.
        originals: Name of the pickle that `restored.originals` reads, if the run has copies of modules.
    """

    file: str
    python: str
    versions: dict[str, str]
    imports: list[str]
    metric: NotRequired[tuple[str, int]]
    originals: NotRequired[str]


def file_name(content: bytes) -> str:
    """Return the name of a pickle."""
    return f"{hashlib.sha256(content).hexdigest()}.pickle"


def stub_path(folder: str | Path, module: str) -> Path:
    """Return where the stub of a module is."""
    return Path(folder, f"{module.replace('.', '/')}.py")


def write_stub(path: Path, entries: dict[str, Entry]) -> None:
    """Write the module that stands for some objects, by their names."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{_HEAD}{_VARIABLE} = {pprint.pformat(entries, width=120)}\n", "utf-8")


def read_stub(path: Path) -> dict[str, Entry]:
    """Return the entries of a stub by name, and none for any other file. No code runs."""
    start = f"{_HEAD}{_VARIABLE} = "
    with suppress(OSError, ValueError, SyntaxError, TypeError, KeyError, AttributeError):
        text = path.read_text("utf-8")
        if text.startswith(start):
            entries: dict[str, Entry] = ast.literal_eval(text.removeprefix(start))
            if all(map(_is_valid, entries.values())):
                return entries
    return {}


def _is_valid(entry: Entry) -> bool:
    """Return whether an entry names only files of its own folder."""
    return all(map(_FILE.fullmatch, files_of(entry))) and all(map(_MODULE.fullmatch, entry["imports"]))


def files_of(entry: Entry) -> list[str]:
    """Return the names of an entry's pickles."""
    return [entry["file"], *([entry["originals"]] if "originals" in entry else [])]


def is_loadable(entry: Entry) -> bool:
    """Return whether this Python can load an entry's pickle."""
    return entry["python"] in ("", PYTHON)


def is_stub(module: ModuleType) -> bool:
    """Return whether an imported module is a stub."""
    return _VARIABLE in vars(module)


def load_on_use(stub: ModuleType, name: str, folder: str) -> None:
    """Let an imported stub unpickle an object when it is first asked for.

    Args:
        name: The stub's name in the run's configuration.
        folder: The folder of the pickles.
    """
    entries: dict[str, Entry] = vars(stub)[_VARIABLE]

    def attribute(asked: str) -> Any:
        if asked not in entries:
            raise AttributeError(f"the run has stored no {asked!r} of module {name!r}")
        with loading(folder, (), name):
            return _objects(folder, entries[asked], f"{name}:{asked}")[f"{name}:{asked}"]

    vars(stub).setdefault("__getattr__", attribute)


@contextmanager
def loading(folder: str, entries: Sequence[Entry], name: str) -> Iterator[None]:
    """Load some pickles after a block that imports or unpickles. Within another such block, they wait for its end."""
    _waiting.append([])
    _waiting[0] += [(folder, entry, name) for entry in entries]
    try:
        yield
        for arguments in _waiting[-1]:  # only the first list has any, and it may grow meanwhile
            _objects(*arguments)
    finally:
        _waiting.pop()


def _objects(folder: str, entry: Entry, name: str) -> dict[str, Any]:
    path = Path(folder, entry["file"])
    if not is_loadable(entry):
        what = f"{name} was stored as bytecode of {entry['python']}, and cannot run on {PYTHON}."
        advice = f"give the run its functions again, with zoray.open(NAME).resume(...), or use {entry['python']}"
        raise ConfigError(what, where=str(path), advice=advice)
    try:
        return _load(path)[0]
    except MissingSecretError:
        raise
    except Exception as error:
        what = f"{name} cannot be loaded: {type(error).__name__}: {reason(error)}."
        versions = " ".join(f"{library}=={version}" for library, version in entry["versions"].items())
        advice = f"every machine needs this file, and the libraries that it was stored with: {versions}"
        raise ConfigError(what, where=str(path), advice=advice) from error


def stored_class(path: Path, index: int) -> type:
    """Return a class that a pickle defines. Its index in the pickle's memo is the same in every process."""
    with loading(str(path.parent), (), path.name):
        return _load(path)[1][index]


def read_pickle(path: Path) -> bytes:
    """Return the content of a pickle, or raise a `ValueError` if that is not what its name says."""
    content = path.read_bytes()
    if file_name(content) != path.name:
        raise ValueError("the file was changed or cut short")
    return content


@cache
def names_read_by(path: Path) -> set[str]:
    """Return each name that a pickle reads as `getattr(owner, name)` does: it has no value for it. No code runs."""
    memo: list[object] = []
    recent: list[tuple[str, object]] = []
    names = set()
    for opcode, argument, _ in pickletools.genops(read_pickle(path)):
        if opcode.name == "MEMOIZE":
            memo.append(recent[-1][1])
        elif opcode.name != "FRAME":
            recent = [*recent[-2:], (opcode.name, memo[argument or 0] if opcode.name.endswith("GET") else argument)]
            match recent:
                case [(_, str(name)), ("TUPLE2", _), ("REDUCE", _)]:
                    names.add(name)
    return names


def forget_pickles() -> None:
    """Let all pickles be loaded again, for modules that are imported again."""
    _load.cache_clear()


@cache
def _load(path: Path) -> tuple[dict[str, Any], dict[int, type]]:
    """Return the objects and the classes of a pickle. It is loaded once, so that they share their variables."""
    unpickler: Any = Unpickler(io.BytesIO(read_pickle(path)))
    objects = unpickler.load()
    classes = {index: value for index, value in unpickler.memo.copy().items() if _lacks_module(value)}
    STORED_CLASSES.update({id(value): (path, index) for index, value in classes.items()})
    return objects, classes


def _lacks_module(value: object) -> bool:
    """Return whether a value is a class that cannot be imported by its name."""
    if not isinstance(value, type) or value.__module__ == "builtins":
        return False
    module = sys.modules.get(value.__module__)
    return module is None or vars(module).get(value.__qualname__) is not value
