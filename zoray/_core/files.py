"""Files in local folders and on object stores (`s3://`, `gs://`), through fsspec.

What fails raises an OSError, mostly a `StoreError` that says what to do. Credentials come from the environment
(`AWS_ACCESS_KEY_ID`, `~/.aws`, a role of the machine), and so does the address of a server that is not Amazon's
(`AWS_ENDPOINT_URL`).
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import tempfile
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from glob import glob
from pathlib import Path
from typing import IO, Any, NamedTuple

import psutil

from zoray._core import file_clients as _store_clients
from zoray._core import files as stores

_CREDENTIALS = re.compile(r"(?<=://).*:.*@")
STORE_ADVICE = (
    "Check the address, the network, AWS_ENDPOINT_URL and the credentials (AWS_ACCESS_KEY_ID, ~/.aws or a role of the "
    "machine; on Google Cloud, application default credentials)."
)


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


def is_uri(path: str) -> bool:
    """Return whether a path is on an object store. Otherwise it is local, or a name on the Hugging Face hub."""
    return "://" in path


def has_keys(path: str) -> bool:
    """Return whether a URI has credentials, or a query that may: `s3://KEY:SECRET@bucket`, `https://host?token=1`."""
    return shown(path) != path


def shown(path: str) -> str:
    """Return the path as it may be printed: a URI without credentials."""
    return _CREDENTIALS.sub("", path.partition("?")[0]) if is_uri(path) else path


def bucket_fault(address: str) -> str | None:
    """Say why runs cannot be kept at a URI, or return None if they can."""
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


def list_files(path: str) -> list[File]:
    """Return the files in a folder in the order of their names, without those of subfolders; of a file, that file.

    A path may have a `*`, for files whose names are alike.
    """
    with _connected(path) as (filesystem, inner):
        listing = filesystem.glob(inner, detail=True).values() if "*" in inner else filesystem.ls(inner, detail=True)
        entries = sorted(listing, key=lambda info: str(info["name"]))
        # A store may have an empty object for the folder itself, called "folder/".
        files = [info for info in entries if info["type"] != "directory" and not str(info["name"]).endswith("/")]
        if not is_uri(path):
            return [File(info["name"], info["size"], str(os.stat(info["name"]).st_mtime_ns)) for info in files]
        # What a store says of a file includes a hash of its content, or when it was last changed.
        return [File(filesystem.unstrip_protocol(info["name"]), info["size"], str(info)) for info in files]


def list_names(path: str) -> list[str]:
    """Return the names of the files and folders in a folder, or none if it does not exist."""
    with _connected(path) as (filesystem, inner), suppress(FileNotFoundError):
        # A store may have an empty object for the folder itself, as in `list_files`.
        names = [name for name in filesystem.ls(inner, detail=False) if name != f"{inner.rstrip('/')}/"]
        return sorted(name.rstrip("/").rpartition("/")[2] for name in names)
    return []


def open_file(path: str) -> IO[bytes]:
    """Open a file for reading."""
    with _connected(path) as (filesystem, inner):
        file: IO[bytes] = filesystem.open(inner, "rb")
        return file


def download(files: Sequence[File], folder: Path) -> None:
    """Copy files into a local folder, under their names."""
    if files:
        with _connected(files[0].path) as (filesystem, _):
            filesystem.get([file.path for file in files], [str(folder / file.name) for file in files])


@contextmanager
def local_folder(path: str, unneeded: Container[str] = ()) -> Iterator[Path]:
    """Yield a folder as a local one.

    That is itself, or a copy without unneeded files that is deleted at the end of the block.
    """
    if not is_uri(path):
        yield Path(path)
        return
    with _temporary_folder(cache_root()) as folder:
        download([file for file in list_files(path) if file.name not in unneeded], folder)
        yield folder


@contextmanager
def new_files(path: str, last: str | None = None) -> Iterator[Path]:
    """Yield a temporary local folder, whose files are moved into the folder `path` at the end of the block.

    Each file appears whole or not at all, also after a crash, and the file called `last` after all others.
    """
    with _temporary_folder(cache_root() if is_uri(path) else Path(path)) as folder:
        yield folder
        files = sorted(folder.iterdir(), key=lambda file: file.name == last)
        if is_uri(path):
            with _connected(path, uploads=True) as (filesystem, inner):
                for file in files:
                    if file.is_dir():
                        filesystem.put(str(file), f"{inner}/{file.name}", recursive=True)
                    else:
                        _store_clients.upload(filesystem, file, f"{inner}/{file.name}")
            return
        umask = os.umask(0o022)  # it can only be read by setting it
        os.umask(umask)
        for file in files:
            if file.is_file():
                with suppress(OSError):  # on Azure Files and other SMB mounts, the mount sets all modes
                    file.chmod(0o666 & ~umask)  # safetensors lets only the owner read
                with file.open("rb") as written:
                    os.fsync(written.fileno())
            file.replace(Path(path) / file.name)


def remove(path: str) -> None:
    """Delete a file or a folder, if it exists. What S3 denies to delete stays, with a warning."""
    with _connected(path) as (filesystem, inner), suppress(FileNotFoundError):
        _store_clients.delete(filesystem, [inner], recursive=True)


def check_writable(path: str) -> None:
    """Write a file to a folder, and delete it."""
    with new_files(path) as folder:
        (folder / ".zoray").touch()
    remove(f"{path}/.zoray")


@contextmanager
def _temporary_folder(parent: Path) -> Iterator[Path]:
    """Yield a folder that is deleted at the end of the block, or after a crash, by the next call on this machine."""
    prefix = f".new-{os.uname().nodename}_"
    try:
        parent.mkdir(parents=True, exist_ok=True)
        for leftover in parent.glob(f"{prefix}*"):
            pid = int(leftover.name.removeprefix(prefix).partition("_")[0])
            if not psutil.pid_exists(pid):
                shutil.rmtree(leftover, ignore_errors=True)  # its process was killed
        temporary = tempfile.TemporaryDirectory(prefix=f"{prefix}{os.getpid()}_", dir=parent)
    except OSError as error:
        raise StoreError(f"{parent} cannot be written: {error}", "Name a folder that can be written.") from error
    with temporary as folder:
        yield Path(folder)


@contextmanager
def _connected(path: str, uploads: bool = False) -> Iterator[tuple[Any, str]]:
    """Yield the fsspec file system of a path, and the path within it. What the block raises becomes a StoreError."""
    if has_keys(path):
        raise StoreError(f"{shown(path)} was given with credentials or a query", "Leave them out of the address.")
    attempts = _store_clients.UPLOAD_ATTEMPTS if uploads else 2
    try:
        filesystem, inner = _store_clients.connect(path, attempts, resumes=not uploads)
        try:
            yield filesystem, inner
        except PermissionError:
            filesystem.clear_instance_cache()  # the next client reads the credentials again: they may have expired
            raise
    except FileNotFoundError as error:
        raise StoreError(f"There is no file or folder {shown(path)}", "Check the path.") from error
    except Exception as error:
        why = str(error).rstrip(".") or type(error).__name__
        advice = STORE_ADVICE if is_uri(path) else "Check the path and its permissions."
        raise StoreError(f"{shown(path)} cannot be used: {why}", advice) from error


def exists(path: str | Path) -> bool:
    """Return whether there is a file or a folder, or files that a pattern such as `data/train-*` matches."""
    return os.path.exists(path) or bool(glob(str(path)))


# Local copies of code and other small inputs that are on an object store.


@cache
def local_copy(path: str) -> str:
    """Return a local path as it is, and for a URI a copy of its file or folder, which a machine's processes share.

    Raises:
        StoreError: it cannot be downloaded.
    """
    if not stores.is_uri(path):
        return path
    path = path.rstrip("/")
    files = stores.list_files(f"{path}/**") or stores.list_files(path)
    copy = stores.cache_root() / "inputs" / hashlib.sha256(str(files).encode()).hexdigest()[:32]
    parent, _, name = path.partition("://")[2].rpartition("/")
    for file in files:
        target = copy / file.path.partition("://")[2].removeprefix(parent).lstrip("/")
        if ".." not in target.relative_to(copy).parts and not target.exists():
            with stores.new_files(str(target.parent)) as staging:
                stores.download([file], staging)
    return str(copy / name)
