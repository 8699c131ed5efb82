"""`zoray predict` on 10,000 and on 100,000 rows with the tiny model: whether time is linear, and memory constant.

Each command is a process of its own, with its start. Times are CPU times.

python -m benchmarks.size.predictions
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, compared, record
from tests.support.tables import labeled_rows, table_run, write_csv


def measure(folder: Path, rows: int) -> tuple[float, float]:
    """Return the CPU seconds and the peak MiB of the command."""
    source = write_csv(folder / f"{rows}.csv", labeled_rows(rows))
    words = ["predict", str(folder / "runs" / "r"), source, "--to", str(folder / f"{rows}.parquet")]
    _, status, usage = os.wait4(subprocess.Popen([sys.executable, "-m", "zoray", *words]).pid, 0)
    assert not status
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


def main() -> None:
    """Train a classifier, and predict both files."""
    with TemporaryDirectory() as folder:
        # In another process, because a child's peak starts at the memory of its parent.
        subprocess.run([sys.executable, "-m", "zoray", "train", table_run(Path(folder), optimizer="adamw")], check=True)
        few, many = (measure(Path(folder), rows) for rows in sized((10_000, 100_000), (10, 100)))
    record(__file__, [Figure("seconds", **compared(many[0], few[0])), Figure("memory", **compared(many[1], few[1]))])


if __name__ == "__main__":
    main()
