"""The objects of a run in a bucket. Requests are retried while the store fails, and errors say what to do."""

from __future__ import annotations

import errno
import math
import re
import secrets
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from zoray.errors import reason
from zoray.ledger.store.base import StorageError
from zoray.system.deleting import Proof
from zoray.system.file_clients import Client, connect
from zoray.system.files import STORE_ADVICE, bucket_fault, shown

COMMAND_TIMEOUT = 8.0
"""Seconds for which a command retries a request, from its first failure on."""

RUN_TIMEOUT = 300.0
"""Seconds for which a run in progress retries a request."""

PROBE = re.compile(r"\.check-[0-9a-f]{16}")
"""Name of an object with which `check_conditions` tests the store. A process that is killed meanwhile leaves some."""

_PARALLEL = 16

_RACES = 16
"""Races of two writers each. They all run at once: SeaweedFS lets each loser wait for a second."""

_RACERS = (b"a", b"b")

_RACED_BYTES = 64 << 10
"""Bytes of a write in a race. Short writes would seldom overlap."""


class Objects:
    """The objects below an address. Threads may share it. All methods raise a `StorageError` if they fail.

    Attributes:
        persists: Whether to wait out a long outage, and denied access too: credentials may be renewed.
        trouble: Why requests fail, until one succeeds.
    """

    def __init__(self, address: str) -> None:
        if fault := bucket_fault(address):
            raise StorageError(fault, where=shown(address), advice="write s3://BUCKET/FOLDER or gs://BUCKET/FOLDER")
        self.address = address.rstrip("/")
        self.persists = False
        self.trouble: str | None = None
        self._protocol, _, self._root = self.address.partition("://")
        self._failing_since = math.inf
        self._has_conditions = False
        self._client = self._connect()

    def get(self, name: str) -> bytes | None:
        """Return the content of an object, or None if there is none."""
        return self._repeated(lambda: self._client.read(self._path(name)))

    def put(self, name: str, content: bytes) -> None:
        """Write an object, or replace it."""
        self._repeated(lambda: self._client.write(self._path(name), content))

    def upload(self, name: str, file: Path) -> None:
        """Write a local file of any size as an object."""
        client = self._connect(uploads=True)
        self._repeated(lambda: client.upload(file, self._path(name)))

    def create(self, name: str, content: bytes) -> bool:
        """Write an object unless it exists, and return whether it now has this content."""

        def attempt() -> bool:
            try:
                self._client.create(self._path(name), content)
            except Exception:
                # No error tells who has won: a request whose reply was lost makes its own repetition fail.
                stored = self._client.read(self._path(name))
                if stored is None:
                    raise
                return stored == content
            return True

        return self._repeated(attempt)

    def names(self, folder: str = "") -> list[str]:
        """Return the sorted names of the objects and folders in a folder."""
        paths = self._repeated(lambda: self._client.children(self._path(folder)))
        return sorted(path.rpartition("/")[2] for path in paths - {self._path(folder)})

    def numbers(self, folder: str) -> list[int]:
        """Return the names in a folder that are numbers, in ascending order."""
        return sorted(int(name) for name in self.names(folder) if name.isdecimal())

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the size in bytes of each object below a folder, by its name."""
        sizes = self._repeated(lambda: self._client.sizes(self._path(folder)))
        below = (path for path in sizes if path.rstrip("/") != self._root)
        return {path.removeprefix(f"{self._root}/"): sizes[path] for path in below}

    def remove(self, names: list[str], proof: Proof) -> None:
        """Delete those of some objects that exist. What S3 denies to delete stays, with a warning."""
        if names:
            self._repeated(lambda: self._client.delete([self._path(name) for name in names], proof))

    def check_conditions(self) -> None:
        """Refuse a store on which several writers can create one object. Some fail only if the writers race."""
        if self._has_conditions:
            return
        names = [f".check-{secrets.token_hex(8)}" for _ in range(_RACES)]
        writes = [(name, letter * _RACED_BYTES) for name in names for letter in _RACERS]
        with ThreadPoolExecutor(len(writes)) as writers:
            winners = sum(writers.map(lambda write: self.create(*write), writes))
        self.remove(names, Proof.made(self.address))  # only the names that were drawn above
        if winners != _RACES:
            raise self._without_conditions(f"{_RACES} races to create an object had {winners} winners")
        self._has_conditions = True

    def probes(self) -> dict[str, Proof]:
        """Return the objects that an interrupted `check_conditions` has left, each with its proof."""
        names = filter(PROBE.fullmatch, self.names())
        proofs = {name: Proof.by_content(f"{self.address}/{name}", self.get(name), _is_probe) for name in names}
        return {name: proof for name, proof in proofs.items() if proof}

    def is_lookalike(self, name: str) -> bool:
        """Return whether there is an object under a probe's name that `check_conditions` has not written."""
        content = self.get(name)
        return content is not None and not _is_probe(content)

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}".rstrip("/")

    def _connect(self, uploads: bool = False) -> Client:
        try:
            return connect(self.address, uploads=uploads)
        except ImportError as error:
            advice = f"pip install 'zoray[{self._protocol}]'"
            raise StorageError(f"{reason(error)}.", where=self.address, advice=advice) from error
        except Exception as error:
            raise self._failure(error) from error

    def _repeated[R](self, request: Callable[[], R]) -> R:
        import tenacity  # late: most runs are in folders

        began = math.inf

        def should_retry(error: BaseException) -> bool:
            nonlocal began
            if not isinstance(error, Exception):
                return False
            # An outage is waited for once, and not by each request.
            began = self._failing_since = min(began, self._failing_since, time.monotonic())
            self.trouble = reason(error)
            if self._is_final(error, time.monotonic() - began):
                raise self._failure(error) from error
            if _is_denied(error):
                self._client.forget_credentials()
                self._client = self._connect()
            return True

        wait = tenacity.wait_random_exponential(0.1, min=0.05, max=5)
        result = tenacity.Retrying(retry=tenacity.retry_if_exception(should_retry), wait=wait)(request)
        self._failing_since = math.inf
        self.trouble = None
        return result

    def _is_final(self, error: Exception, seconds: float) -> bool:
        if isinstance(error, FileNotFoundError) or _is_unsupported(error):
            return True
        return seconds >= RUN_TIMEOUT if self.persists else _is_denied(error) or seconds >= COMMAND_TIMEOUT

    def _failure(self, error: Exception) -> StorageError:
        if _is_unsupported(error):
            return self._without_conditions(reason(error))
        if isinstance(error, FileNotFoundError):
            return StorageError("There is no such bucket.", where=self.address, advice="create it, or correct its name")
        if _is_denied(error):
            advice = f"A run needs the rights to list, read, write and delete there. {STORE_ADVICE}"
            return StorageError(f"Access to the bucket is denied: {reason(error)}.", where=self.address, advice=advice)
        advice = "The fault is the store's: try again later." if _is_server_error(error) else STORE_ADVICE
        return StorageError(f"The bucket cannot be used: {reason(error)}.", where=self.address, advice=advice)

    def _without_conditions(self, evidence: str) -> StorageError:
        what = f"This store has no working conditional writes, so it cannot protect a ledger: {evidence}."
        advice = "upgrade the store and s3fs or gcsfs, or keep the run in a folder; snapshot_dir may stay on this store"
        return StorageError(what, where=self.address, advice=advice)


def _is_probe(content: bytes) -> bool:
    return content in (letter * _RACED_BYTES for letter in _RACERS)


def in_parallel[T, R](function: Callable[[T], R], arguments: Iterable[T]) -> list[R]:
    """Return the results of a function that waits for the store, in the order of its arguments."""
    with ThreadPoolExecutor(_PARALLEL) as threads:
        return list(threads.map(function, arguments))


def _is_denied(error: Exception) -> bool:
    """Recognize s3fs's refusal, botocore's missing credentials, and gcsfs's 401 and 403."""
    return (
        isinstance(error, PermissionError)
        or re.search("Credential|Token|Refresh", type(error).__name__) is not None
        or getattr(error, "code", None) == 401
        or str(error).startswith("Forbidden")
    )


def _is_server_error(error: Exception) -> bool:
    """Recognize a reply with status 5xx: in the cause of s3fs's error, or in gcsfs's own."""
    reply = getattr(error.__cause__, "response", None)
    if isinstance(reply, dict):
        return reply.get("ResponseMetadata", {}).get("HTTPStatusCode") in range(500, 600)
    return getattr(error, "code", None) in range(500, 600)


def _is_unsupported(error: Exception) -> bool:
    return isinstance(error, OSError) and error.errno == errno.ENOSYS
