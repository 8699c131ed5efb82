"""Copies of a run's code in this machine's cache. Each is named after its content, so no other can take its place."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

from zoray._core.files import cache_root, new_files


def digest_of(files: Mapping[str, bytes]) -> str:
    """Return the short digest (hex) of files by their relative paths."""
    digest = hashlib.sha256()
    for name, content in sorted(files.items()):
        digest.update(hashlib.sha256(name.encode(errors="replace")).digest() + hashlib.sha256(content).digest())
    return digest.hexdigest()[:32]


def keep_code(files: Mapping[str, bytes]) -> Path:
    """Return a folder that has these files."""
    folder = cache_root() / "code" / digest_of(files)
    for name, content in files.items():
        path = folder / name
        if not path.is_file() or path.read_bytes() != content:
            with new_files(str(path.parent)) as staging:
                (staging / path.name).write_bytes(content)
    return folder
