"""The mailboxes through which a run's lead and its guests talk, in the run's folder or bucket.

    orders/current         what the lead asks of all guests
    orders/DIGEST          a request that is too large to be read with every poll
    guests/NAME/SESSION    the outbox of one `zoray join`: its replicas, and its replies
    guests/NAME/replies/   replies that are too large to be written with every outbox

A guest writes only below `guests/NAME/`. Each call tries once, because its caller polls anyway. A failure here is no
failure of the ledger's store: a guest may have caused it.
"""

from __future__ import annotations

import math
import os
import stat
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import ClassVar

from zoray.errors import reason
from zoray.system.deleting import Proof, draft_in, remove_file
from zoray.system.file_clients import Client, connect, is_google

GUESTS = "guests"
ORDERS = "orders"

REPLIES = "replies"
"""It sorts behind all sessions, so that a listing which is cut has the outboxes."""

MAX_NAMES = 1000
MAX_SESSIONS = 256
"""Names of guests that a lead follows, and outboxes of each name. So no guest can hide the others."""

_PAGE = 1000
"""Objects that one request lists."""

_PARALLEL_LISTINGS = 8

_GOOGLE_WRITE_INTERVAL = 1.0
"""Seconds between two writes of one object. Google Cloud Storage throttles faster ones."""


class MailError(OSError):
    """A mailbox cannot be used now."""


class MailDenied(MailError):
    """This user may not use a mailbox."""


class Mailboxes(ABC):
    """The mailboxes of one run. Threads may share them. All methods raise `MailError`.

    Attributes:
        listing_interval: Seconds between two looks for new guests.
        least_interval: Seconds between two polls, at least.
        most_polled: Number of guests that a lead polls one by one. With more, it learns from listings who has written.
    """

    listing_interval: ClassVar[float]
    least_interval: ClassVar[float]
    most_polled: ClassVar[float]

    @abstractmethod
    def outboxes(self) -> dict[str, str]:
        """Return the names below `GUESTS`, as NAME/SESSION if a guest has kept to that, each with its version or "".

        The files in a guest's `REPLIES` are among them.
        Beyond `MAX_NAMES` or `MAX_SESSIONS` only some are returned, but enough to show that there are too many.
        """

    def pause_before(self, name: str) -> float:
        """Return the seconds to wait before the next `write` of a mailbox. A message made after them is fresher."""
        return 0.0

    @abstractmethod
    def read(self, name: str, limit: int) -> bytes | None:
        """Return the content, cut after `limit` + 1 bytes, or None if there is none."""

    @abstractmethod
    def write(self, name: str, content: bytes) -> None:
        """Write or replace the whole content. It need not survive a crash."""

    @abstractmethod
    def remove(self, names: list[str]) -> None:
        """Delete those that exist."""


class FolderMailboxes(Mailboxes):
    """Mailboxes as files. A guest may have put anything in place of one, such as a link or a pipe."""

    listing_interval = 1.0
    least_interval = 0.02
    most_polled = math.inf

    def __init__(self, run: Path) -> None:
        self._run = run

    def outboxes(self) -> dict[str, str]:
        with _as_mail_error():
            by_name = map(_entries, (self._run / GUESTS).glob("*"))
            files = chain.from_iterable(islice(filter(None, by_name), MAX_NAMES + 1))  # past guests leave empty folders
            return dict.fromkeys(sorted(file.relative_to(self._run / GUESTS).as_posix() for file in files), "")

    def read(self, name: str, limit: int) -> bytes | None:
        with _as_mail_error(), suppress(FileNotFoundError):
            if self._is_behind_link(name) or not stat.S_ISREG(os.lstat(self._run / name).st_mode):
                return b""
            with open(os.open(self._run / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                return file.read(min(limit, os.fstat(file.fileno()).st_size) + 1)
        return None

    def write(self, name: str, content: bytes) -> None:
        path = self._run / name
        with _as_mail_error():
            for folder in reversed(Path(name).parents[:-1]):  # never the run's own, which may have been deleted
                (self._run / folder).mkdir(exist_ok=True)
            with draft_in(path.parent, f".{path.name}.") as draft:
                draft.write_bytes(content)
                draft.replace(path)

    def remove(self, names: list[str]) -> None:
        faults: list[OSError] = []
        for name in names:  # one guest's folder may be closed to this user
            try:
                if not self._is_behind_link(name) and not _is_folder(self._run / name):
                    remove_file(self._run / name, Proof.of_job(self._run))
            except OSError as fault:
                faults.append(fault)
        if faults:
            with _as_mail_error():
                raise faults[0]

    def _is_behind_link(self, name: str) -> bool:
        """Return whether a guest's folder on the way to a file is a link."""
        return any((self._run / folder).is_symlink() for folder in Path(name).parents[:-2])


def _entries(folder: Path) -> list[Path]:
    """Return the first entries of one guest's name, and of its replies with the drafts of writers that died."""
    outboxes = (path for path in folder.glob("[!.]*") if path.name != REPLIES)
    return [*islice(outboxes, MAX_SESSIONS + 1), *islice((folder / REPLIES).glob("*"), _PAGE)]


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


class BucketMailboxes(Mailboxes):
    """Mailboxes as objects."""

    listing_interval = 10.0
    least_interval = 0.1
    most_polled = 6  # a listing costs as much as twelve reads, and a reply that it finds takes one more request

    def __init__(self, address: str) -> None:
        self._address = address
        self._root = address.partition("://")[2]
        self._connected: Client | None = None
        self._write_interval = _GOOGLE_WRITE_INTERVAL if is_google(address) else 0.0
        self._written: dict[str, float] = {}

    def outboxes(self) -> dict[str, str]:
        folder = f"{self._root}/{GUESTS}"
        with self._client() as client:
            listed = client.first_files(folder, _PAGE)
            if len(listed) < _PAGE:
                return listed
            # One guest may have filled the page. Its last name and all later ones are listed apart.
            *complete, _ = dict.fromkeys(key.partition("/")[0] for key in listed)
            names = sorted(path.rpartition("/")[2] for path in client.children(folder))[: MAX_NAMES + 1]
            rest = sorted(set(names).difference(complete))
            with ThreadPoolExecutor(_PARALLEL_LISTINGS) as threads:
                pages = threads.map(lambda name: client.first_files(f"{folder}/{name}", MAX_SESSIONS + 1), rest)
                for name, page in zip(rest, pages, strict=True):
                    listed |= {f"{name}/{session}": version for session, version in page.items()}
            return listed

    def pause_before(self, name: str) -> float:
        return max(0.0, self._written.get(name, -math.inf) + self._write_interval - time.monotonic())

    def read(self, name: str, limit: int) -> bytes | None:
        with self._client() as client:
            return client.read(f"{self._root}/{name}", limit + 1)

    def write(self, name: str, content: bytes) -> None:
        with self._client() as client:
            try:
                client.write(f"{self._root}/{name}", content)
            finally:  # one that has failed may have arrived
                if name.split("/")[2:3] != [REPLIES]:  # each of those is written once
                    self._written[name] = time.monotonic()

    def remove(self, names: list[str]) -> None:
        paths = [f"{self._root}/{name}" for name in names]
        with self._client() as client:
            if len(paths) == 1:
                client.delete_one(paths[0], Proof.of_job(self._address))
            else:
                client.delete(paths, Proof.of_job(self._address))

    @contextmanager
    def _client(self) -> Iterator[Client]:
        with _as_mail_error():
            client = self._connected = self._connected or connect(self._address)
            try:
                yield client
            except PermissionError:  # the credentials may have been renewed
                client.forget_credentials()
                self._connected = None
                raise


@contextmanager
def _as_mail_error() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise (MailDenied if isinstance(error, PermissionError) else MailError)(reason(error)) from error
