"""Imports the copy of a module that `zoray.train` has stored, and gives it the state that it had in the program.

The import defines the classes, and makes what no pickle can hold, such as a client. The run's pickles then set the
variables that its functions use.
"""

from __future__ import annotations
import __future__

import ast
import io
import logging
import os
import pickle
import traceback
from contextlib import suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import TypedDict

from zoray.errors import ConfigError
from zoray.user_code.moved import Unpickler
from zoray.user_code.pickles import STUB, Entry, loading, names_read_by, read_pickle, read_stub, stub_path
from zoray.user_code.second_import import Guard, append_to_logs, assigned_names, guarded_by
from zoray.user_code.variables import instructions

_log = logging.getLogger(__name__)

PLAIN_IMPORT = "# zoray: plain import"
"""The line with which a module asks to run whole, as in any other import."""


class _PlainImportError(ConfigError):
    """A module with `PLAIN_IMPORT` has failed. The statement that imports it is not skipped."""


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


def is_plain(source: bytes) -> bool:
    """Return whether a module has the line `PLAIN_IMPORT`."""
    return PLAIN_IMPORT.encode() in map(bytes.strip, source.splitlines())


class RestoringLoader(SourceFileLoader):
    """Loads the copy of a module."""

    def __init__(self, name: str, path: str, folder: str, original: Original) -> None:
        super().__init__(name, path)
        self._folder = folder
        self._original = original
        self._file = os.path.relpath(path, folder)

    def exec_module(self, module: ModuleType) -> None:
        """Run the module's statements, and then its pickles. Those load when no other copy is half imported."""
        source = self.get_data(self.path)
        if os.path.isfile(self._original["file"]):
            module.__file__ = self._original["file"]
            self._warn_if_edited(source)
        failures: list[str] = []
        try:
            with loading(self._folder, self._original["entries"], self.name):
                if self._original["starts_run"]:
                    text = "Lines 1 to %d of %s are skipped in the run, since they start it. It has only their values."
                    _log.warning(text, len(source.splitlines()), self._file)
                elif is_plain(source):
                    self._run_whole(module, source)
                else:
                    failures = self._run_statements(module, source)
        except ConfigError as error:
            if not failures:
                raise
            advice = f"{error.advice}. A stored run has its copy of {self._file} in the same folder"
            raise ConfigError(f"{error.what} {failures[0]}", where=error.where, advice=advice) from error

    def _warn_if_edited(self, source: bytes) -> None:
        with suppress(OSError):  # it may be another user's
            if self.get_data(self._original["file"]) != source:
                _log.warning(
                    "%s has changed, and the run uses its earlier copy. To use the change, give the function again, "
                    "as in zoray.open(NAME).resume(task={'reward': FUNCTION}).",
                    self._original["file"],
                )

    def _run_whole(self, module: ModuleType, source: bytes) -> None:
        code = compile(source, self.path, "exec", dont_inherit=True)
        try:
            with guarded_by(None):
                exec(code, vars(module))
        except (Exception, SystemExit) as error:
            line = next(line for frame, line in traceback.walk_tb(error.__traceback__) if frame.f_code is code)
            what = f"Line {line} of {self._file} fails in the run: {error!r:.200}."
            advice = f"with `{PLAIN_IMPORT}`, it must work on every machine, and without your script's arguments"
            raise _PlainImportError(what, where=self._original["file"], advice=advice) from error

    def _run_statements(self, module: ModuleType, source: bytes) -> list[str]:
        """Run each statement, and warn of each that does not run as it is written. Return the warnings of failures.

        All of them ran in the program, so one that fails here lacks a file or an argument of that program, or would
        destroy a file. The pickles have the variables that it would set, but not what it would do to a library.
        """
        whole = compile(source, self.path, "exec", dont_inherit=True)
        flags = whole.co_flags & __future__.annotations.compiler_flag
        used = {step.argval for step in instructions(whole) if step.opname == "LOAD_GLOBAL"}
        failures = []
        made: set[Path] = set()
        for statement in ast.parse(source).body:
            line = f"Line {statement.lineno} of {self._file}"
            if append_to_logs(statement, used):
                _log.warning("%s appends to its file in the run, and does not empty it.", line)
            guard = Guard(statement, self._folder, made, partial(self._is_needed, statement))
            failure = ""
            try:
                code = compile(ast.Module([statement], []), self.path, "exec", flags, dont_inherit=True)
                with guarded_by(guard):
                    exec(code, vars(module))
            except _PlainImportError:
                raise
            except (Exception, SystemExit) as error:
                failure = (
                    f"{line} is skipped in the run, where it raises {error!r:.200}. Your variables keep their values; "
                    "if it sets anything in a library, do that inside of the function."
                )
                for name, content in self._original["early"].items():
                    with suppress(Exception):  # its class may be defined further down
                        setattr(module, name, Unpickler(io.BytesIO(content)).load())
            for harm in guard.repeated[:1]:
                _log.warning("%s makes what no pickle can hold, so each process of the run may %s.", line, harm)
            if guard.prevented:
                failure = (
                    f"{line} is cut short in the run: it would {guard.prevented[0]} again. "
                    f"If each process should do that, add the line `{PLAIN_IMPORT}` to the module."
                )
            if failure:
                _log.warning("%s", failure)
                failures.append(failure)
        return failures

    def _is_needed(self, statement: ast.stmt) -> bool:
        """Return whether a statement assigns a variable that the pickles expect from the import."""
        assigned = assigned_names(statement)
        pickles = (Path(self._folder, entry["file"]) for entry in self._original["entries"])
        return bool(assigned) and any(assigned & names_read_by(path) for path in pickles)
