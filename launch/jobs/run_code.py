"""Compares the code that a stored run would execute with the code on the user's disk. None of it is imported."""

from __future__ import annotations

import hashlib
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from launch.joining.code import named_functions
from zoray.errors import ConfigError, shorten
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import as_submitted, within_upload
from zoray.system.files import is_uri, local_copy
from zoray.user_code.copies import imported_files
from zoray.user_code.functions import has_module
from zoray.user_code.pickles import STUB

CODE_KEY = "task.functions_dir"


class RunCode(NamedTuple):
    """The user's modules that a run names.

    Attributes:
        folder: The run's `task.functions_dir`.
        digests: SHA-256 of their files and of all that these import there, by relative path.
    """

    folder: str
    modules: list[str]
    digests: dict[str, str]

    @property
    def is_copy(self) -> bool:
        """Return whether the folder is an upload, which no edit of the user's reaches."""
        return is_uri(self.folder) or within_upload(self.folder) is not None

    def is_in(self, folder: Path) -> bool:
        """Return whether a folder has modules of these names."""
        return all(has_module(folder, module) for module in self.modules)

    def original_from(self, start: Path) -> Path | None:
        """Return the folder that has these modules, if the run was started in the folder `start`."""
        named = start / as_submitted(self.folder)
        return next(filter(self.is_in, (named, start) if named.is_relative_to(start) else (start, named)), None)

    def changes_in(self, folder: Path) -> list[str]:
        """Return the files that are new or different in a folder, or raise a `ConfigError` for one with bad syntax."""
        return [name for name, digest in _digests(folder, self.modules).items() if digest != self.digests.get(name)]


def code_of(run: RunFolder) -> RunCode | None:
    """Return a run's modules, or None if it has none, or has them with the pickles of `zoray.train`."""
    with run.document() as (document, _):
        keys = document.data
    task = keys.get("task")
    if not isinstance(task, dict) or not isinstance(folder := task.get("functions_dir"), str):
        return None
    local = Path(local_copy(folder))
    modules = sorted({name.partition(":")[0] for name in named_functions(keys) if has_module(local, name)})
    return RunCode(folder, modules, _digests(local, modules)) if modules and not has_module(local, STUB) else None


def names_code(overrides: Sequence[str]) -> bool:
    """Return whether the user says where the code is."""
    return any(override.partition("=")[0].strip() in (CODE_KEY, "task") for override in overrides)


def report_changes(code: RunCode, option: str) -> Path | None:
    """Say if a run's code is not that below the working directory. Return the folder there if it is the same.

    Nothing is taken from there unasked: another project may have a `rewards.py` too.

    Args:
        option: What gives the run another folder of code, with {} for its path.
    """
    folder = code.original_from(Path())
    if folder is None:
        text = f"note: the run uses its own copy of {shorten(code.modules)}. After an edit, add {option.format('DIR')}"
    else:
        changed = code.modules
        with suppress(ConfigError):
            changed = code.changes_in(folder)
        if not changed:
            return folder.absolute()
        addition = option.format(shlex.quote(os.path.relpath(folder)))
        text = f"warning: the run uses its own copy of {shorten(changed)}, and yours differs. For yours, add {addition}"
    print(text, file=sys.stderr)
    return None


def _digests(folder: Path, modules: Sequence[str]) -> dict[str, str]:
    files = imported_files(folder, modules)
    return {str(file.relative_to(folder)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
