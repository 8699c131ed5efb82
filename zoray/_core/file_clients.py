"""fsspec's clients of S3 and Google Cloud Storage, set up so that no request waits forever.

A request fails once no byte has moved for `REPLY_TIMEOUT`. A limit on its whole duration would end slow transfers too.
The libraries are imported on first use: most commands do without them, and s3fs and gcsfs are optional.
"""

from __future__ import annotations

import asyncio
import errno
import inspect
import logging
from functools import cache
from pathlib import Path
from typing import Any

REPLY_TIMEOUT = 20.0
"""Seconds without a byte to or from the store after which a request has failed."""

UPLOAD_ATTEMPTS = 5
"""How often each part of an upload to S3 is tried. The pauses between the attempts are 15 s at most."""

_CONNECT_TIMEOUT = 5.0
_CONNECTIONS = 64
_SENT_AT_ONCE = 64 << 10

_PART_BYTES = 16 << 20
_PARALLEL_PARTS = 4
_MAX_PARTS = 10_000
_MAX_DELETES = 1000
"""S3's limits for the parts of an object, and for the keys of one request to delete."""

_S3 = ("s3", "s3a")
_GOOGLE = ("gs", "gcs")

_log = logging.getLogger("zoray._core.files")


def connect(path: str, attempts: int, resumes: bool = False) -> tuple[Any, str]:
    """Return the fsspec file system of a path or URI, and the path within it.

    Args:
        attempts: How often a request to S3 is tried. gcsfs always tries six times.
        resumes: Whether a download from S3 is in parallel ranges, and goes on after a broken connection.

    Raises:
        ImportError: The library of the protocol is not installed.
    """
    import fsspec

    protocol, separator, inner = path.partition("://")
    if separator and protocol in _GOOGLE:
        return _google_filesystem(), inner.rstrip("/")
    if not (separator and protocol in _S3):
        filesystem, inner = fsspec.url_to_fs(path, use_listings_cache=False)
        return filesystem, inner
    fsspec.get_filesystem_class(protocol)  # its ImportError names s3fs, and not a library of that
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
    return filesystem, inner


def read(filesystem: Any, path: str) -> bytes:
    """Return the content of an object, with one request."""
    options = {} if _is_s3(filesystem) else {"concurrency": 1}  # or gcsfs may ask for the size first, and list
    return bytes(filesystem.cat_file(path, **options))


def upload(filesystem: Any, file: Path, path: str) -> None:
    """Write a local file of any size as an object. A part that fails is sent again, and no other."""
    options = {}
    if _is_s3(filesystem):
        options["chunksize"] = max(_PART_BYTES, file.stat().st_size // _MAX_PARTS + 1)
        options["max_concurrency"] = _PARALLEL_PARTS
    filesystem.put_file(str(file), path, **options)


def delete(filesystem: Any, paths: list[str], recursive: bool = False) -> None:
    """Delete files, or with `recursive` folders. Where S3 denies that, warn: what stays only takes room and time.

    Raises:
        OSError: The store has failed, or has refused the whole request.
    """
    if not _is_s3(filesystem):
        filesystem.rm(paths, recursive=recursive)
        return
    bucket = paths[0].partition("/")[0]
    if recursive:
        paths = filesystem.expand_path(paths, recursive=True)
    keys = [{"Key": path.partition("/")[2]} for path in paths if path != bucket]
    for start in range(0, len(keys), _MAX_DELETES):
        # S3 names the keys that it has not deleted in a reply with status 200, which s3fs's `rm` drops.
        batch = {"Objects": keys[start : start + _MAX_DELETES], "Quiet": True}
        for error in filesystem.call_s3("delete_objects", Bucket=bucket, Delete=batch).get("Errors", ()):
            if error.get("Code") == "AccessDenied":
                _warn_of_denied_deletes(bucket)
            elif error.get("Code") != "NoSuchKey":
                raise OSError(errno.EIO, f"{error.get('Key')} was not deleted: {error.get('Message')}")


@cache
def _warn_of_denied_deletes(bucket: str) -> None:
    _log.warning(
        "s3://%s denies deletes, so old manifests and snapshots pile up there, and commands get slower with each step: "
        "allow s3:DeleteObject",
        bucket,
    )


def _is_s3(filesystem: Any) -> bool:
    return hasattr(filesystem, "call_s3")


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
