"""Tells two installations of Zoray apart, even if they have the same version."""

import hashlib
from functools import cache
from pathlib import Path


@cache
def code_digest() -> str:
    """Return the short digest (hex) of the sources of the package `zoray`."""
    digest = hashlib.sha256()
    root = Path(__file__).parents[1]
    for path in sorted(root.rglob("*.py")):
        digest.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return digest.hexdigest()[:16]
