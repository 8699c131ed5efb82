"""Keeps whatever may quote the data on the replica's machine, in a run that hides its data (`hides_data`).

Texts are not searched for data. They are withheld whole, unless they come from code that has seen none.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TextIO

from actors.worker._inputs import is_here
from zoray._core.evaluation import CompletionReport
from zoray._core.files import cache_root, is_uri
from zoray._core.rollouts.statistics import CompletionSums
from zoray._core.schema import RunConfig
from zoray._core.schema.paths import listed, named
from zoray.errors import ConfigError, DataError, ModelError, ResourceError, RunError, ZorayError

_LOGGERS_WITHOUT_DATA = (
    "zoray._core.backward.sketcher.determinism",
    "zoray._core.devices",
    "zoray._core.gradients.private",
    "zoray._core.loading",
    "zoray._core.optimizers.adamw",
    "zoray._core.snapshot",
    "zoray._core.trainables.targets",
    "zoray._core.update",
)

_CAUSES: dict[type[ZorayError], str] = {
    DataError: "The data are missing, or do not fit the task",
    ConfigError: "The configuration does not fit the model or the data",
    ModelError: "The model cannot run the task",
    ResourceError: "Memory has run out, or a process has ended",
    RunError: "The replica has failed",
}


class Redaction:
    """Filters what one replica tells others. In a run that does not hide its data, it changes nothing."""

    def __init__(self, config: RunConfig | None = None) -> None:
        self._is_on = config is not None and config.hides_data
        self.site = None if config is None else config.site
        self._paths = [] if config is None else [*listed(config.task.train), *listed(config.task.eval)]

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Raise what `error` returns in place of any error, and without its causes."""
        try:
            yield
        except Exception as error:
            if not self._is_on:
                raise
            raise self.error(error) from None

    def error(self, error: Exception) -> Exception:
        """Write an error to this machine's log, and return one of its kind that says where to look."""
        if not self._is_on or (isinstance(error, ZorayError) and error.is_free_of_data):
            return error
        keep_here("".join(traceback.format_exception(error)))
        kind = next((kind for kind in _CAUSES if isinstance(error, kind)), RunError)
        what = f"{_CAUSES[kind]}. The details may quote the data, so they stay on {os.uname().nodename}."
        if kind is DataError and (missing := [path for path in self._paths if not is_uri(path) and not is_here(path)]):
            what += f" It has no file {named(missing)}."
        preview = "zoray preview FILE" + (f" site={self.site}" if self.site else "")
        advice = f"on that machine, read {_log_path()}, or run `{preview}`"
        return kind(what, where=self.site and f"site {self.site}", advice=advice).free_of_data()

    def data_warnings(self, texts: Sequence[str]) -> Sequence[str]:
        """Return warnings about the data. If these are hidden, even whether there are any is not told."""
        if not self._is_on:
            return texts
        keep_here(*texts)
        return [f"warnings about the data, if there are any, stay on each replica's machine, in {_log_path()}"]

    def lets_out(self, logger: str, text: str) -> bool:
        """Return whether a logged warning may leave the machine. If not, write it to the log here."""
        if not self._is_on or logger.startswith(_LOGGERS_WITHOUT_DATA):
            return True
        keep_here(text)
        return False

    def completions(self, report: CompletionReport | None) -> CompletionReport | None:
        """Return a report without its samples, and without the words of the reward functions."""
        if not self._is_on or report is None:
            return report
        keep_here(*report.reasons)
        reasons = [f"{_log_path()} on {os.uname().nodename} says why"] if report.reasons else []
        return CompletionReport(report.answers, report.tokens, report.failed, report.spread, reasons)

    def statistics(self, numbers: tuple[float, ...]) -> tuple[float, ...]:
        """Return a pass's statistics without the hash of a completion, against which guesses could be tested."""
        if not self._is_on or not numbers:
            return numbers
        return replace(CompletionSums.of(numbers), commonest=0, repeats=0).numbers()


def redacted_unless_terminal(config: RunConfig) -> AbstractContextManager[None]:
    """Return `Redaction.errors` for a command that reads a run's data. Without a terminal, it may be a job's log."""
    return Redaction(None if sys.stderr.isatty() else config).errors()


def keep_output_here() -> None:
    """Send what this process prints to this machine's log. Ray serves its own log files to the whole cluster.

    Raises:
        ResourceError: the log cannot be written.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    try:
        log = _open_log()
    except OSError as error:
        what = f"The replica's log cannot be written: {error.strerror}."
        raise ResourceError(what, where=str(_log_path()), advice="set ZORAY_CACHE to a folder with room") from error
    os.dup2(log.fileno(), 1)
    os.dup2(log.fileno(), 2)
    sys.stdout = sys.stderr = log


def keep_here(*texts: str) -> None:
    """Write texts to this machine's log, which only this user can read."""
    # An error of a full disk would carry the withheld one along, as its context.
    with suppress(OSError), _open_log() as log:
        log.writelines(f"{datetime.now(UTC):%F %T} process {os.getpid()}: {text}\n" for text in texts)


def _log_path() -> Path:
    return cache_root() / "logs" / "replicas.log"


def _open_log() -> TextIO:
    _log_path().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return _log_path().open("a", buffering=1, encoding="utf-8", errors="backslashreplace")
