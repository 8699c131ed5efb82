"""Keeps the code and the other uploads that a resume replaces. The run's earlier steps were computed with them."""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from launch.jobs.run_code import code_of
from zoray.errors import ConfigError, reason
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import INPUTS, KEPT
from zoray.schema import RunConfig
from zoray.system.files import StoreError, is_uri, local_copy, new_files

REPLACED = f"{INPUTS}/replaced-code"


def keep_overwritten(folder: RunFolder, files: Sequence[Path]) -> None:
    """Keep some files of the run's copy of its uploads, with all modules there, so that the code is complete."""
    root = folder.path / KEPT
    _keep(folder, {str(file.relative_to(root)): file for file in (*files, *root.rglob("*.py")) if file.is_file()})


def keep_code_in_bucket(folder: RunFolder, config: RunConfig) -> None:
    """Keep a run's code if `config` names other code. The bucket still has it, but only config.yaml says where."""
    try:
        code = code_of(folder)
    except (ConfigError, StoreError) as error:  # that may be why it is replaced
        print(f"warning: the run's earlier code cannot be read, and is not copied: {reason(error)}", file=sys.stderr)
        return
    if code and is_uri(code.folder) and code.folder != config.task.functions_dir:
        root = Path(local_copy(code.folder))
        _keep(folder, {name: root / name for name in code.digests})


def _keep(folder: RunFolder, files: Mapping[str, Path]) -> None:
    """Copy files to a folder that is named after their content, so that no version overwrites another."""
    digest = hashlib.sha256()
    for name, file in sorted(files.items()):
        with file.open("rb") as stream:
            digest.update(os.fsencode(name) + hashlib.file_digest(stream, "sha256").digest())
    last = folder.last("steps")
    step = last["step"] + 1 if last else 0
    place = folder.store.locate(f"{REPLACED}/before-step-{step}-{digest.hexdigest()[:16]}")
    for name, file in files.items():
        with new_files(os.path.dirname(f"{place}/{name}")) as staging:
            shutil.copyfile(file, staging / file.name)
    print(f"note: the files that this resume replaces stay in {place}", file=sys.stderr)
