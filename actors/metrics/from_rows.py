"""What a row of the table of steps says of a run. A live run and a stored one both get their figures from here."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from actors.metrics.batch_report import with_batch_of
from actors.metrics.status import Progress
from actors.metrics.waiting import with_waiting_of

_SAME_NAMED = ("loss", "goodput", "epsilon", "sent", "received", "gathered", "activations", "transfer_share")
"""The fields of `Progress` that have a column of their name. A row that lacks one leaves the field as it is."""


def with_figures_of(progress: Progress, row: Mapping[str, Any]) -> Progress:
    """Return the progress with all figures of a step's row. Its position stays: the ledger may be ahead of the row."""
    progress = replace(progress, **{name: row[name] for name in _SAME_NAMED if name in row})
    return with_waiting_of(with_batch_of(progress, row), row)
