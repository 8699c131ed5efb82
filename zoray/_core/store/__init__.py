"""Where a run is kept, with its lock: in a folder or in a bucket, behind the interfaces of `base` and `lock`."""

from pathlib import Path

from zoray._core.store.base import RunStore
from zoray._core.store.bucket import BucketStore
from zoray._core.store.folder import FolderStore
from zoray._core.system.files import is_uri


def open_store(address: Path | str) -> RunStore:
    """Return the store at a path or URI, whether or not anything is there."""
    return BucketStore(str(address)) if is_uri(str(address)) else FolderStore(Path(address))
