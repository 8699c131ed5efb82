"""Where a run is kept, with its lock: in a folder or in a bucket, behind the interfaces of `base` and `lock`.

Read `base` first. This folder may import what `zoray.ledger` may, and its neighbors there that do not import it.
"""

from pathlib import Path

from zoray.ledger.store.base import RunStore
from zoray.ledger.store.bucket import BucketStore
from zoray.ledger.store.folder import FolderStore
from zoray.system.files import is_uri


def open_store(address: Path | str) -> RunStore:
    """Return the store at a path or URI, whether or not anything is there."""
    return BucketStore(str(address)) if is_uri(str(address)) else FolderStore(Path(address))
