"""Names an uploaded file as its run file does. On the cluster, it is in a folder that its user has never seen."""

from __future__ import annotations

import re

UPLOAD = "zoray-upload"
"""Name of the root of what `zoray submit` uploads, and of the run's copy."""

ROOT = rf"/(?:runtime_resources/working_dir_files/[^/\s'\",:)]+|{UPLOAD})"
"""Pattern of the end of an upload's root."""

ESCAPE = "@"
"""Stands in an upload for the root of the file system, and before a hidden name, which copies would leave out."""

_PATH = re.compile(rf"(?<![^\s'\"`(\[=])(?:\w+://|(?=/))[^\s'\"]*?{ROOT}(?:/(\S+)|/?(?![\w-]))")


def unescaped(relative: str) -> str:
    """Return what a path within an upload was called on the machine that has uploaded it."""
    return "/".join(part.removeprefix(ESCAPE) for part in relative.split("/"))


def with_submitted_names(text: str) -> str:
    """Return a message in which each path of an uploaded file, or of the run's copy of it, is that of the run file."""
    return _PATH.sub(lambda match: unescaped(match[1] or "."), text)
