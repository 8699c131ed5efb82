"""The work of all trainers on spot machines. A pass runs the tiny model, and then sleeps as if a GPU were busy."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.support.common import ROOT

PASS_SECONDS = 3.0
MODEL = str(ROOT / "tests" / "model")
MAX_LENGTH = 16
MOST_MACHINES = 8

DATA = "rows.jsonl"
CHECKPOINT = "checkpoint.pt"
REPLAYED = "replayed.json"
"""Files in the benchmark's folder. The last two are those of the peer."""

_ROWS = 40_000
"""More than an hour reads."""

_busy_until = 0.0


@contextmanager
def as_long_as_a_pass() -> Iterator[None]:
    """Sleep after the block until the time of a pass is over. So it does not matter that all machines share two cores.

    That time is `PASS_SECONDS`, unless the machine's name ends with its own, as `m4@6.6` does. The passes of a
    sweep are under way together, and their times add up.
    """
    global _busy_until
    seconds = float(os.environ.get("SPOT_MACHINE", "").partition("@")[2] or PASS_SECONDS)
    end = _busy_until = max(time.monotonic(), _busy_until) + seconds
    yield
    time.sleep(max(0.0, end - time.monotonic()))


def write_data(folder: Path) -> None:
    """Write rows of words from Python's own manual."""
    from pydoc_data.topics import topics

    words = " ".join(topics.values()).split()
    starts = random.Random(0).choices(range(len(words) - MAX_LENGTH), k=_ROWS)
    rows = ({"text": " ".join(words[start : start + 6])} for start in starts)
    (folder / DATA).write_text("".join(json.dumps(row) + "\n" for row in rows))
