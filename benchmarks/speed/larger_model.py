"""SmolLM2-1.7B: a command's time beside TRL's.

    python -m benchmarks.speed.larger_model DATA

DATA is the folder of data sets. It needs 9 GiB of memory, and an idle machine.

Both sides take 20 steps of two rows of E2E on all cores, and evaluate before and after. The steps are one epoch, so
they read the same rows. Zoray has its defaults. TRL groups the rows by length, and runs without checkpointing.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.commands import rows
from benchmarks.support.common import LARGER_MODEL
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.whole_command import RUN_FILE, read_e2e, train_trl, train_zoray, write_data

BATCH_SIZE = 2
TIMED_HELD_OUT = 8


def time_figures(folder: Path, model: str, data: Path) -> list[Figure]:
    """Run `zoray train`, and then TRL's script."""
    train, held_out = (read_e2e(data / "e2e" / f"{split}.jsonl") for split in ("train", "validation"))
    write_data(folder, train[: RUN_FILE["max_steps"] * BATCH_SIZE], held_out[:TIMED_HELD_OUT])
    os.environ.pop("OMP_NUM_THREADS", None)
    ours, run = train_zoray(folder, model, [f"batch_size={BATCH_SIZE}", "learning_rate=null"])
    theirs = train_trl(run, folder / "grouped by length")
    in_steps = sum(row["seconds"] for row in rows(run.path))
    return [
        Figure("time", **compared(ours.seconds, theirs.seconds), in_steps=in_steps),
        Figure("memory", **compared(ours.peak / 2**20, theirs.peak / 2**20)),
    ]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=LARGER_MODEL)
    args = parser.parse_args()
    with TemporaryDirectory() as name:
        measured = time_figures(Path(name).resolve(), args.model, args.data)
    record(__file__, measured, is_trial=args.model != LARGER_MODEL)


if __name__ == "__main__":
    main()
