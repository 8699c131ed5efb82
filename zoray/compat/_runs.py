"""What `zoray.runs` had before a run's store took it over."""

from pathlib import Path

from zoray._core.store.folder import FolderStore


def require_writable(path: Path) -> None:
    """Raise a `StorageError` unless this user can write in a folder, or can make it."""
    FolderStore(path).check_access()
