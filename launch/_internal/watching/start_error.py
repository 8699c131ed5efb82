"""Why the last start of `zoray train --or-resume` failed, kept for `zoray status`.

A scheduler that repeats the command may discard its output, as KubeRay does with each retry. The file is beside the
run's folder, because a run that fails before its first step has none.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

from zoray._core.run.folder import RunFolder, StorageError
from zoray.errors import RunError, ZorayError


def write_start_error(folder: RunFolder, error: ZorayError, text: str) -> None:
    """Keep an error, if the store works: a second error would hide the first.

    Args:
        text: What may be stored of the error's message.
    """
    at = datetime.now(UTC).isoformat(timespec="seconds")
    content = f"The last start of {folder.name} failed at {at}, with status {error.exit_code}: {text}\n"
    with suppress(OSError, StorageError):
        RunFolder.at(folder.output_dir).store.write(_name(folder), content.encode(errors="backslashreplace"))


def read_start_error(folder: RunFolder) -> str:
    """Return what `write_start_error` has kept, or an empty string. A user may have access to the run alone."""
    with suppress(OSError, StorageError):
        content = RunFolder.at(folder.output_dir).store.read(_name(folder)) or b""
        return content.decode(errors="replace").rstrip()
    return ""


def remove_start_error(folder: RunFolder) -> None:
    """Remove the error of an earlier start, now that one has succeeded. That is no reason for the run to fail."""
    if read_start_error(folder):
        with suppress(OSError, StorageError):
            RunFolder.at(folder.output_dir).store.remove(_name(folder))


@contextmanager
def explaining_absence(run: str, output_dir: str) -> Iterator[None]:
    """Replace the error of `RunFolder.find` in the block by that of the run's start, if one has failed."""
    try:
        yield
    except StorageError:
        raise
    except RunError:
        folder = RunFolder.at(run) if "/" in run else RunFolder.at(output_dir, run)
        is_whole_bucket = folder.output_dir.endswith(":")
        if not is_whole_bucket and (error := read_start_error(folder)):
            raise RunError(error) from None
        raise


def _name(folder: RunFolder) -> str:
    return f".{folder.name}.error"
