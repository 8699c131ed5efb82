"""The interface of the place where one run is kept."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

from zoray._core.ledger.log import Ledger
from zoray.errors import LedgerError, RunError

LOG = "log.txt"
STATE = "state.json"
CONFIG = "config.yaml"


class StorageError(LedgerError, RunError):
    """The folder or bucket of a run cannot be used (exit status 5)."""


def taken_over() -> LedgerError:
    """Return the error for a writer that has been replaced."""
    return LedgerError("another coordinator has taken this run over", advice="follow that one: `zoray list`")


class RunStore(ABC):
    """Holds a run's files, its texts, its state and its ledger. Names are relative, as `metrics/steps.jsonl`.

    A file is written whole, and is durable when the call returns. A text grows by lines: the log and the tables.
    Changes of texts and of the state never wait for a network, and a crash may lose the last ones before `flush`.

    A folder that fails raises an OSError, and a bucket a `StorageError`.

    Attributes:
        address: is the absolute path or the URI of the run.
        is_remote: says whether calls may wait for a network, and so must stay off an event loop.
        ledger_file: names the file that begins with the ledger's header.
    """

    address: str
    is_remote: ClassVar[bool]
    ledger_file: ClassVar[str]

    @property
    def log_place(self) -> str:
        """Say where a user finds the log."""
        return f"`zoray logs {self.address}`" if self.is_remote else self.locate(LOG)

    def locate(self, name: str) -> str:
        """Return the path or URI of a file."""
        return f"{self.address}/{name}"

    @abstractmethod
    def read(self, name: str) -> bytes | None:
        """Return the content of a file, or None if there is none."""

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
    def make(self, config: bytes) -> bool:
        """Begin a run with its config.yaml, and return False if the place is taken."""

    @abstractmethod
    def delete(self) -> None:
        """Delete the whole run."""

    @abstractmethod
    def append(self, name: str, lines: str) -> None:
        """Add whole lines to a text."""

    @abstractmethod
    def size(self, name: str) -> int:
        """Return the bytes of a text, or 0 if there is none."""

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

    @abstractmethod
    def flush(self) -> None:
        """Wait until other processes see the texts and the state as this one does."""

    @abstractmethod
    def has_ledger(self) -> bool:
        """Return whether the run has begun."""

    @abstractmethod
    def create_ledger(self, header: Mapping[str, Any]) -> Ledger:
        """Make an empty ledger, and open it for writing."""

    def copy_ledger(self, source: Ledger) -> None:
        """Give a new run the ledger of another."""
        # Not `create_ledger`: the numbers of classes have become text in the header, and would be sorted otherwise.
        self.write(self.ledger_file, source.stored_header)
        with self.open_ledger(writable=True) as ledger:
            ledger.fill_from(source)

    @abstractmethod
    def open_ledger(self, *, writable: bool = False, repair: bool = False, quick: bool = False) -> Ledger:
        """Open the ledger, as `Ledger.open` does."""
