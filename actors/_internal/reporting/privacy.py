"""What a private run reports in place of losses and times. A step's time tells whether it has sampled a long row."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from actors._internal.reporting.figures import Figures
from actors._internal.reporting.status import Progress, Split
from zoray._core.protocol.messages import StepRecord
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig

_HIDDEN_COLUMNS = ("loss", "seconds", "probe_seconds", "wait_seconds", "time")


class Budget(Figures):
    """The epsilon that is spent. A private run has no other `Figures`."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder

    def add(self, record: StepRecord, split: Split, row: dict[str, float], progress: Progress) -> Progress:
        """Add the largest epsilon so far, and replace the loss and the times by NaN."""
        # A site that is away has still spent what it had.
        earlier = progress.epsilon or (self._folder.last("steps") or {}).get("epsilon", 0.0)
        row |= dict.fromkeys(_HIDDEN_COLUMNS, math.nan)
        row["epsilon"] = max([earlier, *(math.ceil(1000 * spent) / 1000 for spent in record.epsilons)])
        return replace(progress, epsilon=row["epsilon"])


def log_options(config: RunConfig, tracker: str) -> dict[str, float]:
    """Return the keywords of a tracker's `log` that hide when each value arrives."""
    return {"walltime": 0.0} if config.privacy and tracker == "tensorboard" else {}


def tracker_warnings(config: RunConfig, trackers: Sequence[str]) -> list[str]:
    """Return a warning for each tracker that learns more of a private run than the values that it gets."""
    return [
        f"{name} records when each value arrives, and perhaps its machine's load and memory. These depend on the "
        "private rows, and epsilon does not cover them: keep its records private, or use report_to: tensorboard"
        for name in trackers
        if config.privacy and name != "tensorboard"
    ]
