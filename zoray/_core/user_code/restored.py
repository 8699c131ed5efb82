"""Imports the copy of a module that `zoray.train` has stored, and gives it the state that it had in the program.

The import defines the classes, and makes what no pickle can hold, such as a client. The run's pickles then set the
variables that its functions use.
"""

from __future__ import annotations
import __future__

import ast
import logging
import os
import pickle
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import TypedDict

from zoray._core.user_code.pickles import STUB, Entry, loading, read_pickle, read_stub, stub_path
from zoray._core.user_code.second_import import FileKeptError, append_to_logs, keeping_files
from zoray._core.user_code.variables import instructions
from zoray.errors import ConfigError

_log = logging.getLogger(__name__)


class Original(TypedDict):
    """What a run knows of a module as the program had it. One pickle has these by the path of the copy.

    Attributes:
        file: Its `__file__`, beside which its code may look for other files.
        starts_run: Whether its import has called `zoray.train`. It is then made of the pickles alone.
        early: Pickle of each variable that the definitions of its classes read.
        entries: The pickles that set its variables.
    """

    file: str
    starts_run: bool
    early: dict[str, bytes]
    entries: list[Entry]


def originals(folder: str) -> dict[str, Original]:
    """Return the originals of a folder's modules, by their relative paths. Only `zoray.train` stores any."""
    names = {entry["originals"] for entry in read_stub(stub_path(folder, STUB)).values() if "originals" in entry}
    return {path: one for name in names for path, one in pickle.loads(read_pickle(Path(folder, name))).items()}


class RestoringLoader(SourceFileLoader):
    """Loads the copy of a module."""

    def __init__(self, name: str, path: str, folder: str, original: Original) -> None:
        super().__init__(name, path)
        self._folder = folder
        self._original = original

    def exec_module(self, module: ModuleType) -> None:
        """Run the module's statements, and then its pickles. Those load when no other copy is half imported."""
        if os.path.isfile(self._original["file"]):
            module.__file__ = self._original["file"]
        failures: list[str] = []
        try:
            with loading(self._folder, self._original["entries"], self.name):
                if not self._original["starts_run"]:
                    failures = self._run(module)
        except ConfigError as error:
            if not failures:
                raise
            raise ConfigError(f"{error.what} {failures[0]}", where=error.where, advice=error.advice) from error

    def _run(self, module: ModuleType) -> list[str]:
        """Run each statement, and return the failures.

        All of them ran in the program, so one that fails here lacks a file or an argument of that program, or would
        destroy a file. What the run needs of its results is in the pickles, and those fail if anything else is missing.
        """
        source = self.get_data(self.path)
        whole = compile(source, self.path, "exec", dont_inherit=True)
        flags = whole.co_flags & __future__.annotations.compiler_flag
        used = {step.argval for step in instructions(whole) if step.opname == "LOAD_GLOBAL"}
        failures = []
        made: set[Path] = set()
        for statement in ast.parse(source).body:
            append_to_logs(statement, used)
            try:
                code = compile(ast.Module([statement], []), self.path, "exec", flags, dont_inherit=True)
                with keeping_files(statement, self._folder, made):
                    exec(code, vars(module))
            except (Exception, SystemExit) as error:
                line = f"Line {statement.lineno} of {os.path.relpath(self.path, self._folder)}"
                if isinstance(error, FileKeptError):
                    failures.append(f"{line} is cut short in the run: {error}. Move that into your script.")
                    _log.warning("%s", failures[-1])
                else:
                    failures.append(f"{line} fails here: {error!r:.200}.")
                for name, content in self._original["early"].items():
                    with suppress(Exception):  # its class may be defined further down
                        setattr(module, name, pickle.loads(content))
        return failures
