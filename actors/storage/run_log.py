"""log.txt in a run's folder: one line for each thing that happened, with date, time and level."""

from __future__ import annotations

import logging
from typing import NamedTuple

from zoray.ledger.store.base import LOG
from zoray.masking import mask_environment
from zoray.run.folder import RunFolder


def file_logger(folder: RunFolder, writer: str = "coordinator", private: bool = False) -> logging.Logger:
    """Return a logger that appends to the run's log. The lines of a private run have no time of day."""
    logger = logging.Logger(f"zoray.run.{folder.name}.{writer}")
    logger.setLevel(logging.INFO)
    handler = folder.store.log_handler()
    date_format = "%Y-%m-%d --:--:--" if private else None
    handler.setFormatter(_MaskingFormatter("%(asctime)s %(levelname)-7s %(message)s", date_format))
    logger.addHandler(handler)
    return logger


class _MaskingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return mask_environment(super().format(record))


class LogLine(NamedTuple):
    """A line of the log, without its date and time."""

    level: str
    text: str


class LogReader:
    """Follows the log of a run, which another process writes."""

    def __init__(self, folder: RunFolder) -> None:
        self._store = folder.store
        self._position = 0

    def new_lines(self) -> list[LogLine]:
        """Return the whole lines that were added since the last call."""
        added = b"".join(self._store.lines(LOG, self._position))
        whole = added[: added.rfind(b"\n") + 1]
        self._position += len(whole)
        lines = (line.split(maxsplit=3) for line in whole.decode(errors="replace").splitlines())
        return [LogLine(level=fields[2], text=fields[3]) for fields in lines if len(fields) == 4]
