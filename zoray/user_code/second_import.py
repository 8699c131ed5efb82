"""Keeps the import of a module's copy from doing to the user's files what the program's import has done already.

The statements cannot simply be left out: they make what no pickle holds, such as a client, a thread, or a setting of a
library. So they run, and one is stopped before it deletes or overwrites a file. Python's audit events tell when. What
installed libraries do is left alone, since they must manage their caches and locks.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

_PATHS_AT_RISK = {"os.remove": 1, "os.rmdir": 1, "os.truncate": 1, "shutil.rmtree": 1, "os.rename": 2}
"""Audit events that destroy files, and how many of their first arguments are paths."""

_DELETING_COMMAND = re.compile(r"(?<![\w.-])(rm|rmdir|mv|unlink|truncate|--?delete)(?![\w./-])")


class FileKeptError(Exception):
    """A statement was about to change a file that was there before. No `OSError`, which `shutil.move` works around."""


@dataclass
class Guard:
    """Watches one statement of a copy in a folder.

    Attributes:
        made: The files and folders that this import has made, and so may change. The statement's are added.
        is_needed: Returns whether the run cannot do without the statement. It may then replace files, but no folder.
        prevented, repeated: What it was about to do to the user's files, and what it has done.
    """

    statement: ast.stmt
    folder: str
    made: set[Path]
    is_needed: Callable[[], bool]
    prevented: list[str] = field(default_factory=list)
    repeated: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        writes_now = isinstance(self.statement, ast.With | ast.Expr) and "open" in map(_name_of, _calls(self.statement))
        self.harmful_flags = os.O_WRONLY | os.O_RDWR if writes_now else os.O_TRUNC


_guard: ContextVar[Guard | None] = ContextVar("guard", default=None)


@contextmanager
def guarded_by(guard: Guard | None) -> Iterator[None]:
    """Raise `FileKeptError` where the block would change one of the user's files. None lifts an outer guard."""
    _listen()
    token = _guard.set(guard)
    try:
        yield
    finally:
        _guard.reset(token)


def assigned_names(statement: ast.stmt) -> set[str]:
    """Return the variables that a statement assigns."""
    return {node.id for node in _executed(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def append_to_logs(statement: ast.stmt, used: Collection[str]) -> bool:
    """Change the mode `w` to `a` where a statement opens a file for `logging`, or for a variable that is `used`.

    Return whether it has changed.
    """
    has_changed = False
    stays_open = not assigned_names(statement).isdisjoint(used)
    stays_open &= not any(isinstance(node, ast.With) for node in _executed(statement))
    for call in _calls(statement):
        if _name_of(call) in ("FileHandler", "basicConfig") or (stays_open and _name_of(call) == "open"):
            for argument in (*call.args, *(keyword.value for keyword in call.keywords)):
                if isinstance(argument, ast.Constant) and argument.value in ("w", "wt", "wb", "w+"):
                    argument.value = str(argument.value).replace("w", "a")
                    has_changed = True
    return has_changed


def repeated_calls(source: bytes) -> list[str]:
    """Describe the calls of a module's import that may act on something else than its variables."""
    module = ast.parse(source)
    functions = {node.name for node in module.body if isinstance(node, ast.FunctionDef)}
    without_result = {node.value for node in _executed(module) if isinstance(node, ast.Expr)}
    return [
        f"{_name_of(call)}() in line {call.lineno}"
        for call in _calls(module)
        if call in without_result or _name_of(call) in {*functions, "system", "run", "Popen", "check_output"}
    ]


def _executed(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of a statement, without its functions and without what only a script runs."""
    is_for_script = isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"
    if not (is_for_script or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _executed(child)


def _calls(node: ast.AST) -> list[ast.Call]:
    return [inner for inner in _executed(node) if isinstance(inner, ast.Call)]


def _name_of(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


@cache
def _listen() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    guard = _guard.get()
    if guard is not None and (harm := _harm(event, arguments, guard)) and _is_called_by_copy(guard.folder):
        if event in ("open", "os.remove", "os.rename") and os.path.isfile(arguments[0]) and guard.is_needed():
            guard.repeated.append(harm)
            return
        guard.prevented.append(harm)  # the statement may catch the error
        raise FileKeptError(f"it would {harm} again")


def _harm(event: str, arguments: tuple[Any, ...], guard: Guard) -> str | None:
    """Return what an event would do to the user's files, if anything. Note the files that it makes."""
    if event in ("os.system", "subprocess.Popen"):
        command = _DELETING_COMMAND.search(str(arguments[:2]))
        return f"run `{command[0]}`" if command else None
    if event == "os.mkdir" or (event == "open" and arguments[2] & os.O_CREAT):
        guard.made.update(path for path in _paths(arguments[:1]) if not os.path.lexists(path))
    if event in ("os.remove", "os.rmdir") and arguments[1] != -1:
        return None  # a name within a folder whose `rmtree` was allowed
    if event == "open" and arguments[2] & guard.harmful_flags:
        at_risk = filter(os.path.isfile, _paths(arguments[:1]))
    else:
        at_risk = filter(os.path.lexists, _paths(arguments[: _PATHS_AT_RISK.get(event, 0)]))
    older = [path for path in at_risk if guard.made.isdisjoint((path, *path.parents))]
    return f"change or delete {older[0]}" if older else None


def _paths(arguments: tuple[Any, ...]) -> list[Path]:
    return [Path(os.path.abspath(os.fsdecode(path))) for path in arguments if not isinstance(path, int)]


def _is_called_by_copy(folder: str) -> bool:
    """Return whether only the standard library is between a copy's code and the present event."""
    for frame, _ in traceback.walk_stack(sys._getframe(2)):
        if str(getattr(frame.f_globals.get("__spec__"), "origin", "")).startswith(folder):
            return True
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "importlib" or package not in sys.stdlib_module_names:
            break
    return False
