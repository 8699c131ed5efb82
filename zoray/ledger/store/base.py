"""The interface of the place where one run is kept. Its callers never ask whether that is a folder or a bucket."""

from __future__ import annotations

import errno
import logging
import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, ClassVar

from zoray.errors import LedgerError, RunError
from zoray.ledger.disk import FULL_DISK
from zoray.ledger.framing import COMPACTED_MAGIC, FIRST_MAGIC, MAGIC
from zoray.ledger.log import Ledger
from zoray.ledger.store.lock import Lock, Owner, Term
from zoray.ledger.store.mail import GUESTS, ORDERS, Mailboxes
from zoray.system.deleting import Proof
from zoray.system.files import nearest_existing

LOG = "log.txt"
STATE = "state.json"
CONFIG = "config.yaml"
TOKEN = "token"
REQUESTS = "requests"

RUN_ID = ".id"
MARK = b"zoray-run-"
"""Start of a run's random ID. A new run has that before anything else, so that it shows whose the place is."""

Request = Mapping[str, Any]
"""A user's request to a coordinator: its `path` (`/status`, `/scale` or `/stop`), and its arguments."""


def new_id() -> bytes:
    """Return a random ID for a run."""
    return MARK + uuid.uuid4().hex.encode()


def is_ledger(content: bytes) -> bool:
    """Return whether a file begins as a ledger of any release does."""
    return content.startswith((MAGIC, COMPACTED_MAGIC, FIRST_MAGIC))


class StorageError(LedgerError, RunError):
    """The folder or bucket of a run cannot be used (exit status 5)."""


class NoReply(Exception):
    """A run's coordinator cannot be asked. The text says why, and `retry` whether asking again may help."""

    def __init__(self, reason: str, retry: bool = False) -> None:
        super().__init__(reason)
        self.retry = retry


class RunStore(ABC):
    """A run's files, texts, state, ledger and lock. Names are relative, as `metrics/steps.jsonl`.

    A file is written whole, and is durable when the call returns. A text grows by lines: the log and the tables.
    Changes of texts and of the state never wait for a network, and a crash may lose the last ones before `flush`.

    A folder that fails raises an `OSError`, and a bucket a `StorageError`. The methods that are not abstract suit a
    store that all processes read and write directly, as they do a folder.

    Attributes:
        address: Absolute path or URI of the run.
        is_remote: Whether calls may wait for a network.
        ledger_file: Name of the file that begins with the ledger's header.
        own_names: Files and folders that every run may have from its start on, and that cannot be copied as they are.
        out_of_reach: Why a machine may fail to reach the store, as the predicate of a sentence.
    """

    address: str
    log_place: str
    is_remote: ClassVar[bool]
    ledger_file: ClassVar[str]
    own_names = frozenset({CONFIG, LOG, STATE, TOKEN, "handover.json", "ledger", "lock", "metrics", "snapshots"})
    own_names |= {GUESTS, ORDERS, REQUESTS}
    out_of_reach: ClassVar[str]

    def locate(self, name: str) -> str:
        """Return the path or URI of a file."""
        return f"{self.address}/{name}"

    # The place as a whole.

    @abstractmethod
    def exists(self) -> bool:
        """Return whether there is anything at the address."""

    @abstractmethod
    def run_names(self) -> list[str]:
        """Return the sorted names of the runs directly below the address."""

    @abstractmethod
    def check_access(self) -> None:
        """Raise a `StorageError` if this process evidently cannot keep a run here. Nothing is written."""

    def check_conditions(self) -> None:
        """Raise a `StorageError` if several writers can `create` one file."""

    @abstractmethod
    def make(self, config: bytes) -> bool:
        """Begin a run with its config.yaml, and return False if the place is taken."""

    @abstractmethod
    def proof(self) -> Proof | None:
        """Return the proof that the place is a run's, if the content of its ID, its ledger or its lock shows that."""

    def require_proof(self) -> Proof:
        """Return the `proof`, or raise a `RunError`. A command asks before it takes the lock, which writes."""
        if proof := self.proof():
            return proof
        if self.has_ledger():
            self.open_ledger(quick=True).close()  # it says what is damaged
        what = "The folder has neither the ledger, the lock nor the ID of a run, so nothing in it is changed."
        raise RunError(what, where=self.address, advice="give the path of the run's own folder")

    @abstractmethod
    def make_secret(self) -> None:
        """Prepare an empty place for a secret key. Where the store has permissions, only this user may read it."""

    @abstractmethod
    def delete(self, lock: Lock | None = None) -> None:
        """Delete the whole place, if it has a `proof`. `lock` is the caller's, which may be released on the way."""

    # Files.

    @abstractmethod
    def read(self, name: str) -> bytes | None:
        """Return the content of a file, or None if there is none."""

    def has(self, name: str) -> bool:
        """Return whether a file exists."""
        return self.read(name) is not None

    @abstractmethod
    def write(self, name: str, content: bytes) -> None:
        """Write a file, or replace it."""

    @abstractmethod
    def create(self, name: str, content: bytes) -> bool:
        """Write a file unless it exists, and return whether it now has this content.

        Of several writers exactly one wins, provided that their contents differ: put a random token into each. That is
        how a writer whose reply was lost recognizes its own file.
        """

    @abstractmethod
    def names(self, folder: str = "") -> list[str]:
        """Return the sorted names of the files and folders in a folder, or none if it does not exist."""

    @abstractmethod
    def remove(self, name: str, proof: Proof) -> None:
        """Delete a file, if it exists."""

    def clear(self, folder: str, proof: Proof) -> None:
        """Delete the files of a folder that has no folders, and those that writers have not finished."""
        for name in self.names(folder):
            self.remove(f"{folder}/{name}", proof)

    @abstractmethod
    def local_file(self, name: str) -> AbstractContextManager[Path]:
        """Yield a file or a copy of it, for a reader that needs a path. Errors of the block name the original."""

    @abstractmethod
    def local_folder(self) -> Path:
        """Return a folder in which a library can write files of the run, which `upload` then stores."""

    def upload(self, folder: Path, pattern: str) -> None:
        """Store the files of a `local_folder` that match a glob pattern."""

    # Texts and the state.

    @abstractmethod
    def append(self, name: str, lines: str) -> None:
        """Add whole lines to a text."""

    @abstractmethod
    def size(self, name: str) -> int:
        """Return the size of a text in bytes, or 0 if there is none."""

    @abstractmethod
    def lines(self, name: str, start: int = 0) -> Iterator[bytes]:
        """Yield the lines of a text from a byte on, with their line ends. The first and the last may be partial."""

    @abstractmethod
    def forget(self, name: str, after: int) -> None:
        """Remove the rows of a table whose step is later than `after`, and a row that a crash has cut short."""

    @abstractmethod
    def log_handler(self) -> logging.Handler:
        """Return a handler that appends to the log."""

    @abstractmethod
    def read_state(self) -> dict[str, Any]:
        """Return what `write_state` wrote last, or empty if that is nothing, or damaged."""

    @abstractmethod
    def write_state(self, state: Mapping[str, Any]) -> None:
        """Write who runs the run and where, or how it ended."""

    def flush(self) -> None:
        """Wait until other processes see the texts and the state as this one does."""

    # The ledger.

    @abstractmethod
    def has_ledger(self) -> bool:
        """Return whether the run has begun."""

    def needs_migration(self) -> bool:
        """Return whether the ledger has the format that only `zoray migrate` reads."""
        return False

    @abstractmethod
    def create_ledger(self, header: Mapping[str, Any]) -> Ledger:
        """Make an empty ledger, and open it for writing."""

    @abstractmethod
    def open_ledger(self, *, writable: bool = False, repair: bool = False, quick: bool = False) -> Ledger:
        """Open the ledger, as `Ledger.open` does."""

    def head_column(self, ledger: Ledger, step: int) -> dict[str, str]:
        """Return `head`, the hash before a step, for a row of digests, if it is slow to read from the ledger."""
        return {}

    # The lock, and the coordinator that writes under it.

    @abstractmethod
    def lock(self) -> Lock:
        """Return the run's lock, which is not acquired yet."""

    @abstractmethod
    def owner(self) -> Owner | None:
        """Return who has the run, or None if nobody does."""

    def shorten_lapse(self, seconds: float) -> None:
        """Let this process count a lock as lapsed sooner, where renewals are seen at once. On NFS they are not."""

    def in_progress(self) -> bool:
        """Return whether a job has the run, and has not ended it."""
        return self.read_state().get("state") in ("starting", "running", None) and self.owner() is not None

    @abstractmethod
    def shows(self, term: Term) -> bool:
        """Return whether this process finds the lock that a term belongs to."""

    def begin_writing(self, term: Term) -> None:
        """Make this process the writer of the run, also if another process of the job holds the lock."""

    def end_writing(self, lock: Lock) -> None:
        """Write what is held back, and release the lock if this process has acquired it."""
        lock.release()

    async def off_loop[R](self, function: Callable[..., R], *arguments: Any) -> R:
        """Call a function that uses the store, without making the event loop wait for a network."""
        return function(*arguments)

    def trouble(self) -> str | None:
        """Say what a call is waiting for, while the store fails and it is tried again."""
        return None

    # Between the coordinator and other processes.

    @abstractmethod
    def mailboxes(self) -> Mailboxes:
        """Return the mailboxes of the run's guests."""

    def version(self) -> int:
        """Return how far this process knows the texts and the state, for the writer's `changes_since`."""
        return 0

    def changes_since(self, version: int) -> object:
        """Return what a reader lacks, for its `adopt`. That saves it from polling the store."""
        return None

    def adopt(self, changes: object) -> None:
        """Take in the writer's `changes_since`."""

    def keep_token(self, token: str) -> None:
        """Give the run's owner the token of the HTTP server, if the store can hide it from everybody else."""

    def note_status(self, status: Callable[[], Any]) -> None:
        """Take the coordinator's status, a dataclass, to publish it with the next change."""

    async def relay(self, status: Callable[[], Any], carry_out: Callable[[Request], None]) -> None:
        """Serve `ask` in the coordinator's event loop, until this is cancelled, for users whom HTTP does not reach."""

    @abstractmethod
    def ask(self, request: Request, timeout: float) -> bytes:
        """Send a request to the coordinator, and return its status from before that, as JSON.

        Raises:
            NoReply: The coordinator cannot be asked, or has not replied within `timeout` seconds.
            RunError: This user may not change the run.
        """


def storage_error(error: OSError, folder: Path) -> StorageError:
    """Return the error for a failed write in the folder of a run, with advice for its cause."""
    if error.errno in (errno.EACCES, errno.EPERM):
        path = nearest_existing(Path(error.filename or folder))
        owner = path.stat()
        user = f"{os.geteuid()}:{os.getegid()}"
        advice = (
            f"{path} belongs to {owner.st_uid}:{owner.st_gid}, and this process runs as {user}. Run `chown -R {user}` "
            "on it as root, or choose another output_dir. On Kubernetes, NFS and hostPath volumes ignore fsGroup"
        )
    elif error.errno == errno.EROFS:
        advice = "mount its volume for writing, or choose another output_dir"
    elif error.errno in (errno.ENOSPC, errno.EDQUOT):
        advice = FULL_DISK
    else:
        advice = "check that the folder is there and its volume works"
    what = f"The folder of the run cannot be written: {error.strerror or error}."
    return StorageError(what, where=str(folder), advice=advice)
