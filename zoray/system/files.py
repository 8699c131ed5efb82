"""Files by path or URI: in local folders, and on object stores (`s3://`, `gs://`).

What fails raises an `OSError`, mostly a `StoreError` that says what to do. Credentials come from the environment
(`AWS_ACCESS_KEY_ID`, `~/.aws`, a role of the machine), and so does the address of a server that is not Amazon's
(`AWS_ENDPOINT_URL`).
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import math
import os
import re
import secrets
import shutil
import stat
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from glob import glob
from pathlib import Path
from typing import IO, NamedTuple

from zoray.system import presence
from zoray.system.deleting import Proof, remove_tree, temporary_folder
from zoray.system.file_clients import Client, as_pattern, connect

_CREDENTIALS = re.compile(r"(?<=://).*:.*@")
STORE_ADVICE = (
    "Check the address, the network, AWS_ENDPOINT_URL and the credentials (AWS_ACCESS_KEY_ID, ~/.aws or a role of the "
    "machine; on Google Cloud, application default credentials)."
)

FOLDER_MODE = 0o770
FILE_MODE = 0o660
"""Permissions of rows, and of what was learned from them. Others get none, and the umask decides on the group."""


class StoreError(OSError):
    """Files that cannot be read or written: what is wrong, and what to do about it."""

    def __init__(self, what: str, advice: str) -> None:
        super().__init__(what)
        self.what = what
        self.advice = advice


class File(NamedTuple):
    """Path or URI of a file, its size in bytes, and a text that changes with its content."""

    path: str
    size: int
    version: str

    @property
    def name(self) -> str:
        """Return the last part of the path."""
        return self.path.rpartition("/")[2]


class Timeouts(NamedTuple):
    """Seconds to wait for the place of a snapshot.

    Attributes:
        listing: For a listing, or None if requests have timeouts of their own.
        flush: For written files to become durable, before a replica goes on. A stop would cut them off.
        write: For a whole snapshot, before its replica counts as lost.
    """

    listing: float | None
    flush: float
    write: float


# A mount hangs if its server is gone, and nothing interrupts the call. A replica gives it up before `write` is over.
_FOLDER_TIMEOUTS = Timeouts(listing=20.0, flush=5.0, write=30.0)
# An object store may be slow. One that does not reply at all is noticed earlier.
_URI_TIMEOUTS = Timeouts(listing=None, flush=0.0, write=3600.0)


def timeouts_of(path: str) -> Timeouts:
    """Return how long to wait for a path or URI."""
    return _URI_TIMEOUTS if is_uri(path) else _FOLDER_TIMEOUTS


def is_uri(path: str) -> bool:
    """Return whether a path is on an object store. Otherwise it is local, or a name on the Hugging Face hub."""
    return "://" in path


def local_paths(paths: Iterable[str]) -> list[str]:
    """Return the paths that are no URIs."""
    return [path for path in paths if not is_uri(path)]


def local_or(path: str, fallback: str) -> str:
    """Return a local path as it is, and `fallback` in place of a URI."""
    return fallback if is_uri(path) else path


def expanded(path: str) -> str:
    """Return a URI as it is, and a local path with `~` expanded."""
    return path if is_uri(path) else str(Path(path).expanduser())


def absolute(path: str, start: str = "") -> str:
    """Return a URI without a final slash, and a local path as seen from `start` or the working directory."""
    if is_uri(path):
        return path.rstrip("/")
    return os.path.join(start, expanded(path)) if start else str(Path(path).expanduser().absolute())


def resolved(path: str) -> str:
    """Return a URI as it is, and a local path as an absolute one without links."""
    return path if is_uri(path) else os.path.realpath(os.path.expanduser(path))


def has_keys(path: str) -> bool:
    """Return whether a URI has credentials, or a query that may: `s3://KEY:SECRET@bucket`, `https://host?token=1`."""
    return shown(path) != path


def shown(path: str) -> str:
    """Return the path as it may be printed: a URI without credentials."""
    return _CREDENTIALS.sub("", path.partition("?")[0]) if is_uri(path) else path


def bucket_fault(address: str) -> str | None:
    """Say why runs cannot be kept at a URI. Return None if they can, and for a local path."""
    if not is_uri(address):
        return None
    protocol, _, path = address.partition("://")
    if has_keys(address):
        return "The address contains credentials or a query; credentials belong in the environment."
    if protocol not in ("s3", "gs"):
        return f"Runs cannot be kept on {protocol}://."
    if re.search(r"[*\[\]#]", path) or {"", ".", ".."} & set(path.rstrip("/").split("/")):
        return f"{address} has an empty part, dots as a part, or one of *, [, ] and #."
    return None


def cache_root() -> Path:
    """Return `$ZORAY_CACHE`, or `~/.cache/zoray`. It may be deleted whenever no run uses it."""
    return Path(os.environ.get("ZORAY_CACHE") or Path.home() / ".cache" / "zoray")


def make_folder(path: Path, exist_ok: bool = True) -> None:
    """Make a folder with `FOLDER_MODE`. Missing parents get the usual mode, and an existing folder keeps its own."""
    path.mkdir(FOLDER_MODE, parents=True, exist_ok=exist_ok)


def create_file(path: Path) -> IO[bytes]:
    """Open a local file for writing. A new one gets `FILE_MODE`."""
    return open(path, "wb", opener=lambda name, flags: os.open(name, flags, FILE_MODE))


def close_to_others(path: Path) -> None:
    """Take all permissions of others from a file or a folder, if this user may change them."""
    with suppress(OSError):  # on Azure Files and other SMB mounts, the mount sets all modes
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & stat.S_IRWXO:
            path.chmod(mode & ~stat.S_IRWXO)


def list_files(path: str) -> list[File]:
    """Return the files in a folder in the order of their names, without those of subfolders; of a file, that file.

    A path may have a `*`, for files whose names are alike.
    """
    with _connected(path) as client:
        files = client.files(client.path)
        if not is_uri(path):
            return [File(info["name"], info["size"], str(os.stat(info["name"]).st_mtime_ns)) for info in files]
        # What a store says of a file includes a hash of its content, or when it was last changed.
        return [File(client.uri(info["name"]), info["size"], str(info)) for info in files]


def list_names(path: str) -> list[str]:
    """Return the names of the files and folders in a folder, or none if it does not exist."""
    with _connected(path) as client:
        return sorted(child.rpartition("/")[2] for child in client.children(client.path))


def exists(path: str | Path) -> bool:
    """Return whether there is a local file or folder, or files that a pattern such as `data/train-*` matches."""
    return os.path.exists(path) or bool(glob(as_pattern(path)))


def nearest_existing(path: Path) -> Path:
    """Return a local path if it exists, and otherwise the nearest folder above it that does."""
    return next(place for place in (path, *path.absolute().parents) if os.path.exists(place))


def free_bytes(path: str) -> float:
    """Return the space for new files at a path, which is unlimited on an object store."""
    return math.inf if is_uri(path) else shutil.disk_usage(nearest_existing(Path(path))).free


def open_file(path: str) -> IO[bytes]:
    """Open a file for reading."""
    with _connected(path) as client:
        return client.open(client.path)


def read_start(path: str, size: int) -> bytes:
    """Return a file's first bytes, with one request. `open_file` would read megabytes ahead."""
    with _connected(path) as client:
        content = client.read(client.path, size)
        if content is None:
            raise FileNotFoundError(path)
        return content


def download(files: Sequence[File], folder: Path) -> None:
    """Copy files into a local folder, under their names."""
    if files:
        with _connected(files[0].path) as client:
            client.download([file.path for file in files], [str(folder / file.name) for file in files])


def copy_within_store(source: str, target: str) -> None:
    """Have an object store copy a file to another URI of the same protocol."""
    with _connected(target, uploads=True) as client:
        client.copy(source, target)


@cache
def local_copy(path: str) -> str:
    """Return a local path as it is, and for a URI a copy of its file or folder, which a machine's processes share.

    It is meant for code and other small inputs.

    Raises:
        StoreError: It cannot be downloaded.
    """
    if not is_uri(path):
        return path
    path = path.rstrip("/")
    files = list_files(f"{path}/**") or list_files(path)
    copy = cache_root() / "inputs" / hashlib.sha256(str(files).encode()).hexdigest()[:32]
    parent, _, name = path.partition("://")[2].rpartition("/")
    for file in files:
        target = copy / file.path.partition("://")[2].removeprefix(parent).lstrip("/")
        if ".." not in target.relative_to(copy).parts and not presence.exists(target):
            with new_files(str(target.parent)) as staging:
                download([file], staging)
    return str(copy / name)


@contextmanager
def local_folder(path: str, unneeded: Container[str] = ()) -> Iterator[Path]:
    """Yield a local folder as it is, and for a URI a temporary copy without the `unneeded` files."""
    if not is_uri(path):
        yield Path(path)
        return
    with scratch_folder() as folder:
        download([file for file in list_files(path) if file.name not in unneeded], folder)
        yield folder


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a temporary folder in the cache. If this process is killed, a later one deletes it."""
    with _temporary_folder(cache_root()) as folder:
        yield folder


@contextmanager
def new_files(path: str, last: str | None = None) -> Iterator[Path]:
    """Yield a temporary local folder, whose files are moved into the folder `path` at the end of the block.

    Each file appears whole or not at all, also after a crash, and the file called `last` after all others. Other
    users get no access to them.
    """
    with _temporary_folder(cache_root() if is_uri(path) else Path(path)) as folder:
        yield folder
        files = sorted(folder.iterdir(), key=lambda file: file.name == last)
        if is_uri(path):
            with _connected(path, uploads=True) as client:
                for file in files:
                    client.upload(file, f"{client.path}/{file.name}")
            return
        umask = os.umask(0o022)  # it can only be read by setting it
        os.umask(umask)
        for file in files:
            if presence.is_file(file):
                with suppress(OSError):  # on Azure Files and other SMB mounts, the mount sets all modes
                    file.chmod(FILE_MODE & ~umask)  # safetensors lets only the owner read
                with file.open("rb") as written:
                    flush_to_disk(written.fileno())
            else:
                close_to_others(file)
            file.replace(Path(path) / file.name)


def flush_to_disk(descriptor: int) -> None:
    """Return once a file would outlast a power failure. macOS's `fsync` leaves it in the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):  # a network volume lacks it
                raise
    os.fsync(descriptor)


def flush_folders(folders: Iterable[Path]) -> None:
    """Return once the names in some folders would outlast a power failure."""
    for folder in folders:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            flush_to_disk(descriptor)
        finally:
            os.close(descriptor)


def delete(path: str, proof: Proof) -> None:
    """Delete a file or a folder, if it exists. What S3 denies to delete stays, with a warning."""
    with _connected(path) as client:
        if is_uri(path):
            client.delete([client.path], proof, recursive=True)
        else:
            remove_tree(Path(path), proof)


def check_writable(path: str) -> None:
    """Write a file to a folder, and delete it."""
    name = f".new-{secrets.token_hex(8)}"
    with new_files(path) as folder:
        (folder / name).touch()
    delete(f"{path}/{name}", Proof.made(f"{path}/{name}"))


@contextmanager
def _temporary_folder(parent: Path) -> Iterator[Path]:
    with ExitStack() as cleanup:
        try:
            make_folder(parent)
            folder = cleanup.enter_context(temporary_folder(parent))
        except OSError as error:
            raise StoreError(f"{parent} cannot be written: {error}", "Name a folder that can be written.") from error
        yield folder


@contextmanager
def _connected(path: str, uploads: bool = False) -> Iterator[Client]:
    """Yield the client of a path. What the block raises becomes a `StoreError`."""
    if has_keys(path):
        raise StoreError(f"{shown(path)} was given with credentials or a query", "Leave them out of the address.")
    try:
        client = connect(path, uploads, resumes=not uploads)
        try:
            yield client
        except PermissionError:
            client.forget_credentials()
            raise
    except FileNotFoundError as error:
        raise StoreError(f"There is no file or folder {shown(path)}", "Check the path.") from error
    except Exception as error:
        why = str(error).rstrip(".") or type(error).__name__
        advice = STORE_ADVICE if is_uri(path) else "Check the path and its permissions."
        raise StoreError(f"{shown(path)} cannot be used: {why}", advice) from error
