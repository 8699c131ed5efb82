"""The one wrapper of fsspec: clients of local files, S3 and Google Cloud Storage, whose requests never wait forever.

A request fails once no byte has moved for `REPLY_TIMEOUT`. A limit on its whole duration would end slow transfers too.
The libraries are imported on first use: most commands do without them, and s3fs and gcsfs are optional.
"""

from __future__ import annotations

import asyncio
import errno
import glob
import inspect
import logging
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Any

from zoray.system.deleting import Proof

REPLY_TIMEOUT = 20.0
"""Seconds without a byte to or from the store after which a request has failed."""

UPLOAD_ATTEMPTS = 5
"""Attempts for each part of an upload to S3, with pauses of 15 s at most. gcsfs always makes six."""

_CONNECT_TIMEOUT = 5.0
_CONNECTIONS = 64
_SENT_AT_ONCE = 64 << 10

_PART_BYTES = 16 << 20
_PARALLEL_PARTS = 4
_MAX_PARTS = 10_000
_MAX_PUT = 5 << 30
_MAX_DELETES = 1000
"""S3's limits for the parts of an object, for the bytes of one write, and for the keys of one request to delete."""

_S3 = ("s3", "s3a")
_GOOGLE = ("gs", "gcs")

_log = logging.getLogger("zoray.system.files")


def as_pattern(path: str | Path) -> str:
    """Return a local path for `glob`. The folders of it that exist are taken literally, such as `[2026] tickets`."""
    parts = Path(path).parts
    depth = next((depth for depth in range(len(parts) - 1, 0, -1) if os.path.isdir(Path(*parts[:depth]))), 0)
    return os.path.join(glob.escape(str(Path(*parts[:depth]))), *parts[depth:]) if depth else str(path)


class Client:
    """A file system of fsspec. Its methods raise that library's errors.

    Attributes:
        path: The address that `connect` was given, as a path within the file system.
    """

    def __init__(self, filesystem: Any, path: str) -> None:
        self.path = path
        self._filesystem = filesystem
        self._is_s3 = hasattr(filesystem, "call_s3")

    def children(self, folder: str) -> set[str]:
        """Return the paths of the files and folders in a folder, or none if it does not exist."""
        with suppress(FileNotFoundError):
            # A store may have an empty object for the folder itself, called "folder/".
            paths = set(self._filesystem.ls(folder, detail=False)) - {f"{folder.rstrip('/')}/"}
            return {path.rstrip("/") for path in paths}
        return set()

    def files(self, path: str) -> list[dict[str, Any]]:
        """Return fsspec's records of the files in a folder, or of those that a path or pattern names, by name."""
        filesystem = self._filesystem
        if "*" in path:
            pattern = as_pattern(path) if "file" in filesystem.protocol else path
            listing = filesystem.glob(pattern, detail=True).values()
        else:
            listing = filesystem.ls(path, detail=True)
        files = [info for info in listing if info["type"] != "directory" and not str(info["name"]).endswith("/")]
        return sorted(files, key=lambda info: str(info["name"]))

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size in bytes of each file at any depth below a folder, by its path."""
        return {path: info["size"] for path, info in self._filesystem.find(folder, detail=True).items()}

    def first_files(self, folder: str, count: int) -> dict[str, str]:
        """Return the first names of files at any depth below a folder, each with the version of its content, or "".

        On S3, up to 1,000 usually take one request.
        """
        if not self._is_s3:
            files = sorted(self._filesystem.find(folder, detail=True).items())[:count]
            return {path.removeprefix(f"{folder}/"): str(info.get("generation", "")) for path, info in files}
        bucket, _, prefix = f"{folder}/".partition("/")
        versions: dict[str, str] = {}
        page = {"Bucket": bucket, "Prefix": prefix}
        while len(versions) < count:  # a page may have fewer keys than were asked for, or none
            listing = self._filesystem.call_s3("list_objects_v2", MaxKeys=count - len(versions), **page)
            for entry in listing.get("Contents", ()):
                versions[entry["Key"].removeprefix(prefix)] = entry.get("ETag", "")
            if not listing.get("IsTruncated"):
                break
            page["ContinuationToken"] = listing["NextContinuationToken"]
        return versions

    def uri(self, path: str) -> str:
        return str(self._filesystem.unstrip_protocol(path))

    def open(self, path: str) -> IO[bytes]:
        file: IO[bytes] = self._filesystem.open(path, "rb")
        return file

    def read(self, path: str, size: int | None = None) -> bytes | None:
        """Return the content of an object or its first `size` bytes, with one request, or None if there is none."""
        options = {} if self._is_s3 else {"concurrency": 1}  # or gcsfs may ask for the size first, and list
        if size is not None:
            options |= {"start": 0, "end": size}
        try:
            return bytes(self._filesystem.cat_file(path, **options))
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno == errno.EINVAL and "range" in str(error).lower():  # it is empty
                return b""
            raise

    def write(self, path: str, content: bytes) -> None:
        """Write an object. To S3 it goes in one request, so that a writer which dies leaves no parts behind."""
        options = {"chunksize": _MAX_PUT} if self._is_s3 else {}
        self._filesystem.pipe_file(path, content, **options)

    def create(self, path: str, content: bytes) -> None:
        """Write an object, or raise if it exists."""
        self._filesystem.pipe_file(path, content, mode="create")

    def download(self, paths: list[str], targets: list[str]) -> None:
        self._filesystem.get(paths, targets)

    def copy(self, path: str, target: str) -> None:
        self._filesystem.cp_file(path, target)

    def upload(self, file: Path, path: str) -> None:
        """Copy a local file of any size, or a folder. A part of a file that fails is sent again, and no other."""
        if file.is_dir():
            self._filesystem.put(str(file), path, recursive=True)
        elif self._is_s3:
            part_bytes = max(_PART_BYTES, file.stat().st_size // _MAX_PARTS + 1)
            self._filesystem.put_file(str(file), path, chunksize=part_bytes, max_concurrency=_PARALLEL_PARTS)
        else:
            self._filesystem.put_file(str(file), path)

    def delete(self, paths: list[str], proof: Proof, recursive: bool = False) -> None:
        """Delete objects, or with `recursive` folders, if they exist. Where S3 denies that, only warn."""
        for path in paths:
            proof.require(f"://{path}")
        with suppress(FileNotFoundError):
            if self._is_s3:
                self._delete_from_s3(self._filesystem.expand_path(paths, recursive=True) if recursive else paths)
            else:
                self._filesystem.rm(paths, recursive=recursive)

    def delete_one(self, path: str, proof: Proof) -> None:
        """Delete an object, if it exists. Unlike `delete`, this needs no right to the whole bucket on SeaweedFS."""
        proof.require(f"://{path}")
        with suppress(FileNotFoundError):
            self._filesystem.rm_file(path)

    def forget_credentials(self) -> None:
        """Make the next `connect` read the credentials again: they may have expired."""
        self._filesystem.clear_instance_cache()

    def _delete_from_s3(self, paths: list[str]) -> None:
        bucket = self.path.partition("/")[0]
        keys = [{"Key": path.partition("/")[2]} for path in paths if path != bucket]
        for start in range(0, len(keys), _MAX_DELETES):
            # S3 names the keys that it has not deleted in a reply with status 200, which s3fs's `rm` drops.
            batch = {"Objects": keys[start : start + _MAX_DELETES], "Quiet": True}
            for error in self._filesystem.call_s3("delete_objects", Bucket=bucket, Delete=batch).get("Errors", ()):
                if error.get("Code") == "AccessDenied":
                    _warn_of_denied_deletes(bucket)
                elif error.get("Code") != "NoSuchKey":
                    raise OSError(errno.EIO, f"{error.get('Key')} was not deleted: {error.get('Message')}")


def is_google(path: str) -> bool:
    """Return whether a path is a URI of Google Cloud Storage."""
    protocol, separator, _ = path.partition("://")
    return bool(separator) and protocol in _GOOGLE


def connect(path: str, uploads: bool = False, resumes: bool = False) -> Client:
    """Return the client of a path or URI. By default it tries a request to S3 once, and the caller retries.

    Args:
        uploads: Whether a request to S3 has `UPLOAD_ATTEMPTS`.
        resumes: Whether it has two, and a download is in parallel ranges and goes on after a broken connection.

    Raises:
        ImportError: The library of the protocol is not installed.
    """
    import fsspec

    protocol, separator, inner = path.partition("://")
    if is_google(path):
        return Client(_google_filesystem(), inner.rstrip("/"))
    if not (separator and protocol in _S3):
        return Client(*fsspec.url_to_fs(path, use_listings_cache=False))
    fsspec.get_filesystem_class(protocol)  # its ImportError names s3fs, and not a library of that
    attempts = UPLOAD_ATTEMPTS if uploads else 2 if resumes else 1
    config = {
        "connect_timeout": _CONNECT_TIMEOUT,
        "read_timeout": REPLY_TIMEOUT,
        "retries": {"mode": "standard", "total_max_attempts": attempts},
        "max_pool_connections": _CONNECTIONS,
        "http_session_cls": _s3_session_class(),
    }
    concurrency = 10 if resumes else 1  # above 1, each read asks for the size first
    filesystem, inner = fsspec.url_to_fs(
        path, use_listings_cache=False, config_kwargs=config, max_concurrency=concurrency
    )
    filesystem.retries = 3 if resumes else 1
    return Client(filesystem, inner)


@cache
def _warn_of_denied_deletes(bucket: str) -> None:
    _log.warning(
        "s3://%s denies deletes, so old manifests and snapshots pile up there, and commands get slower with each step: "
        "allow s3:DeleteObject",
        bucket,
    )


@cache
def _body_class() -> type:
    import aiohttp

    class Body(aiohttp.Payload):
        """The body of a request. aiohttp's own timeout for reading begins only when all of it is sent."""

        def __init__(self, content: bytes) -> None:
            super().__init__(content)
            self._size = len(content)

        def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
            return str(self._value, encoding, errors)

        async def write(self, writer: Any) -> None:
            try:
                for start in range(0, len(self._value), _SENT_AT_ONCE):
                    async with asyncio.timeout(REPLY_TIMEOUT):
                        await writer.write(self._value[start : start + _SENT_AT_ONCE])
                async with asyncio.timeout(REPLY_TIMEOUT):
                    await writer.write_eof()
            except TimeoutError as error:
                raise aiohttp.ServerTimeoutError(f"The store has taken no byte for {REPLY_TIMEOUT:g} s") from error

    return Body


@cache
def _s3_session_class() -> type:
    from aiobotocore.httpsession import AIOHTTPSession

    class Session(AIOHTTPSession):  # type: ignore[misc]
        async def send(self, request: Any) -> Any:
            request.headers.pop("Expect", None)  # aiohttp would wait for "100 Continue" without a limit
            stream = request.body
            if not stream:
                return await super().send(request)
            content = stream.read() if hasattr(stream, "read") else stream
            if inspect.isawaitable(content):  # over HTTPS, the stream appends a checksum
                content = await content
            request.body = _body_class()(content.encode() if isinstance(content, str) else content)
            try:
                return await super().send(request)
            finally:
                request.body = stream  # botocore rewinds it for the next attempt

    return Session


def _google_filesystem() -> Any:
    filesystem_class = _google_class()
    import aiohttp

    timeout = aiohttp.ClientTimeout(sock_connect=_CONNECT_TIMEOUT, sock_read=REPLY_TIMEOUT)
    return filesystem_class(use_listings_cache=False, requests_timeout=timeout)


@cache
def _google_class() -> type:
    import fsspec

    class Google(fsspec.get_filesystem_class("gs")):  # type: ignore[misc]
        async def _call(self, *arguments: Any, **options: Any) -> Any:
            if (data := options.get("data")) is not None:
                content = data.getvalue() if hasattr(data, "getvalue") else data
                options["data"] = _body_class()(content.encode() if isinstance(content, str) else content)
            return await super()._call(*arguments, **options)

    return Google
