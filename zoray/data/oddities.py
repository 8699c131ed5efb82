"""What a run refuses in its data, or puts right, unless `task.accept` names it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from zoray.errors import DataError

if TYPE_CHECKING:
    from zoray.data import DataConfig
    from zoray.schema.tasks.base import Oddity


class Doubt(str):
    """A reader's warning that rows are being lost. A prediction prints it, and training refuses the data."""

    oddity: Oddity

    @classmethod
    def of(cls, oddity: Oddity, text: str) -> Doubt:
        doubt = cls(text)
        doubt.oddity = oddity
        return doubt


def accepts(config: DataConfig, oddity: Oddity) -> bool:
    """Return whether a run takes it as it is. A private one does: no row may decide whether or how others are read."""
    return config.privacy is not None or oddity in config.task.accept


def refusing_doubts(config: DataConfig, warn: Callable[[str], None]) -> Callable[[str], None]:
    """Return a function that warns, or raises a `DataError` for a `Doubt` that the run does not accept."""

    def checked(text: str) -> None:
        if isinstance(text, Doubt) and not accepts(config, text.oddity):
            raise DataError(str(text), advice=f"If you mean that, add {text.oddity} to the list task.accept.")
        warn(str(text))

    return checked
