"""Tells a file that is missing from one that cannot be read.

The methods of `Path` return False after any error, such as that of a stale mount. A run would then seem to have no
ledger, and a model no settings. These functions raise the `OSError` instead.
"""

import errno
import stat
from pathlib import Path

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether a path leads to anything."""
    return _mode(path) != 0


def is_file(path: Path) -> bool:
    """Return whether a path leads to a regular file."""
    return stat.S_ISREG(_mode(path))


def is_dir(path: Path) -> bool:
    """Return whether a path leads to a folder."""
    return stat.S_ISDIR(_mode(path))


def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in _MISSING:
            raise
    return 0
