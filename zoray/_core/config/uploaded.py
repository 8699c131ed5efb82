"""Paths in a folder that `--working-dir` has uploaded. Ray unpacks each upload elsewhere, and deletes it later."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from zoray._core.files import exists

_IN_UPLOAD = re.compile(r"/.*/runtime_resources/working_dir_files/[^/]+/?(.*)")


def within_upload(path: str) -> str | None:
    """Return a path relative to the upload that it is in, or None if it is in none."""
    match = _IN_UPLOAD.fullmatch(path)
    return None if match is None else match[1] or "."


def follow_upload(value: Any) -> Any:
    """Return a stored value with the paths of an earlier upload moved to the working directory, if that has them.

    A new upload wins over the old one, which workers no longer get. Any other folder only replaces one that is gone.
    """
    if isinstance(value, dict):
        return {key: follow_upload(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [follow_upload(inner) for inner in value]
    relative = within_upload(value) if isinstance(value, str) else None
    if relative is None or not exists(relative):
        return value
    is_replaced = within_upload(str(Path.cwd())) is not None or not exists(value)
    return str(Path(relative).absolute()) if is_replaced else value
