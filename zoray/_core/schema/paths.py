"""The value of `task.train` or `task.eval`: one path, or a list of them."""

from __future__ import annotations

from zoray._core.files import shown
from zoray._core.schema.section import invalid, refuse_credentials
from zoray.errors import shorten

Paths = str | list[str]


def listed(paths: Paths | None) -> list[str]:
    """Return the paths as a list."""
    return [paths] if isinstance(paths, str) else paths or []


def named(paths: Paths) -> str:
    """Return the paths as one text, for a message."""
    return shorten([shown(path) for path in listed(paths)])


def check_paths(value: object, key: str, subject: str) -> None:
    """Raise `invalid` unless a key's value is a path or a list of paths. Messages call it `subject`."""
    for path in value if isinstance(value, list) and value else [value]:
        if not isinstance(path, str) or not path:
            advice = "Write a path, or a list of paths: ['a.jsonl', 'b.csv']."
            raise invalid(key, f"{subject} has {path!r:.60}, which is no path.", advice)
        refuse_credentials(path, key)
