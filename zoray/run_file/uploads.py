"""Paths of the inputs that were uploaded for a Ray job.

Ray unpacks each upload into another folder, and deletes it later. So a run keeps a copy of what it reads from there,
and a stored path counts only from the upload's root on.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zoray.system.files import exists
from zoray.upload_names import ESCAPE, ROOT, unescaped
from zoray.upload_names import UPLOAD as UPLOAD

JOB_CONFIG = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Variable from which `ray.init` takes the job's runtime environment."""

INPUTS = "inputs"
"""The folder of a run that has its uploads, and the rows and the code that `zoray.train` was given as objects."""

KEPT = f"{INPUTS}/{UPLOAD}"

_IN_UPLOAD = re.compile(rf"(?=/).*?{ROOT}(?:/(.*))?")


def within_upload(path: str) -> str | None:
    """Return a path relative to the upload that it is in, or None if it is in none."""
    match = _IN_UPLOAD.fullmatch(path)
    return None if match is None else match[1] or "."


def name_in_upload(path: Path, root: Path | None) -> str:
    """Return what an absolute path of this machine is called in an upload. Below the folder `root` it is relative."""
    parts = (path.relative_to(root) if root and path.is_relative_to(root) else path).parts
    return str(Path(*(ESCAPE + part.strip("/") if part[0] in f"/.{ESCAPE}" else part for part in parts)))


def as_submitted(path: str) -> str:
    """Return what a path was called on the machine that has uploaded it. Any other path stays."""
    relative = within_upload(path)
    if relative is None:
        return path
    return os.path.join(".", unescaped(relative))


def with_texts(value: Any, change: Callable[[str], str]) -> Any:
    """Return a value of JSON with each of its strings changed."""
    if isinstance(value, dict):
        return {key: with_texts(inner, change) for key, inner in value.items()}
    if isinstance(value, list):
        return [with_texts(inner, change) for inner in value]
    return change(value) if isinstance(value, str) else value


def follow_upload(value: Any, run: Path | None = None) -> Any:
    """Return a stored value with the paths of an earlier upload moved to where the files are now.

    That is the first that has them of: this job's uploaded working directory, the copy in the folder `run`, the earlier
    upload, and any working directory.
    """

    def moved(path: str) -> str:
        relative = within_upload(path)
        if relative is None:
            return path
        places = [*([run / KEPT / relative] if run else []), Path(path)]
        is_new_upload = within_upload(os.getcwd()) is not None
        places.insert(0 if is_new_upload else len(places), Path(relative).absolute())
        return str(next(filter(exists, places), path))

    return with_texts(value, moved)
