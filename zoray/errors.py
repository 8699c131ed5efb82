"""Errors for the user: what was wrong, where, and what to do.

Every error Zoray raises on purpose is a `ZorayError`. Its class decides the exit status of the command. It can be
pickled, because most errors come from another process.
"""

from __future__ import annotations

import os
import re
import traceback
from typing import Any, ClassVar, Self

from zoray.masking import mask_addresses
from zoray.upload_names import with_submitted_names


class ZorayError(Exception):
    """Base class of the errors that a user can act on. Its subclasses, such as `ConfigError`, are in `zoray.errors`.

    Args:
        what: One sentence that says what is wrong, with the wrong value.
        where: The file, configuration key, line or byte offset.
        advice: What to do about it.

    Example:
        >>> try:
        ...     list(zoray.train_steps(model, get_batch, passes=0, learning_rate=1e-4, max_steps=1))
        ... except zoray.ZorayError as error:
        ...     print(error)
        A step cannot have 0 passes.
          where: passes
          to do: Give 1 or more.
    """

    exit_code: ClassVar[int] = 1
    is_free_of_data = False

    def __init__(self, what: str, *, where: str | None = None, advice: str | None = None) -> None:
        self.what = what
        self.where = where
        self.advice = advice
        if isinstance(self, ConfigError | DataError | ModelError):  # the others are about where a file really is
            self.what = with_submitted_names(what)
            self.where = where and with_submitted_names(where)
        if advice and isinstance(self, DataError):
            self.advice = with_submitted_names(advice)
        super().__init__(self.what)

    def __str__(self) -> str:
        lines = [self.what]
        if self.where:
            lines.append(f"  where: {self.where}")
        if self.advice:
            lines.append(f"  to do: {_as_sentence(self.advice)}")
        return mask_addresses("\n".join(lines))  # any part may quote what the user has typed

    def _render_traceback_(self) -> list[str]:
        """Return what a notebook shows. The message says where the fault is, and ZORAY_DEBUG=1 adds the traceback."""
        if os.environ.get("ZORAY_DEBUG"):
            return "".join(traceback.format_exception(self)).splitlines()
        return f"{type(self).__name__}: {self}".splitlines()

    def free_of_data(self) -> Self:
        """Vouch that the error tells nothing of the data, so that it may leave a replica that hides them."""
        self.is_free_of_data = True
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.what, self.where, self.advice)


def _as_sentence(advice: str) -> str:
    """Capitalize advice that is written as a clause. A key or a command stays as the user must type it."""
    begins_with_word = re.match(r"(?!(pip|zoray|ray|kubectl) )[a-z]+[ ,]", advice)
    if not begins_with_word:
        return advice
    ends_in_prose = ": " not in advice and re.search(r"( [a-z]+|[`)])$", advice)
    return advice[0].upper() + advice[1:] + ("." if ends_in_prose else "")


def _rebuild(kind: type[ZorayError], what: str, where: str | None, advice: str | None) -> ZorayError:
    return kind(what, where=where, advice=advice)


class ConfigError(ZorayError):
    """A configuration that cannot be run as written (exit status 2)."""

    exit_code = 2


class DataError(ZorayError):
    """A data set that is missing, empty or does not fit the task (exit status 3)."""

    exit_code = 3


class ModelError(ZorayError):
    """A model that is missing, or cannot do what the configuration asks (exit status 4)."""

    exit_code = 4


class LedgerError(ZorayError):
    """A ledger that is damaged, or belongs to another run (exit status 5)."""

    exit_code = 5


class RunError(ZorayError):
    """A run folder that exists already, is missing, or does not match what is asked of it (exit status 6)."""

    exit_code = 6


class ResourceError(ZorayError):
    """Not enough memory, CPUs or GPUs, or a port that is taken (exit status 7)."""

    exit_code = 7


class EngineEnded(ResourceError):
    """The process that runs a replica's model has ended, so the replica cannot go on."""


class NumericsError(ZorayError):
    """Losses that are not finite, replicas that disagree, or a run that has not learned (exit status 8)."""

    exit_code = 8


class StoppedAtStart(ZorayError):
    """The user stopped a run that had not begun. It is no fault, but unwinds the start like an error."""


def reason(error: BaseException) -> str:
    """Return the first line of an error's text without its period or raw escapes, or else the error's type."""
    lines = str(error).strip().splitlines() or [type(error).__name__]
    text = "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in lines[0].rstrip(". "))
    return text if len(text) <= 300 else text[:297] + "..."


def shorten(names: list[str]) -> str:
    """Join names with commas. Of more than six, only the first three and the last two are shown."""
    shown = names if len(names) <= 6 else [*names[:3], "...", *names[-2:]]
    return ", ".join(shown)
