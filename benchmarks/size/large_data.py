"""Ten million short rows in 200 Parquet files, through `zoray train` with the tests' tiny model.

    python -m benchmarks.size.large_data FOLDER [--rows 10000000] [--pairs]

Memory is the peak of the summed PSS of the command and all its processes, so shared pages count once. A new machine is
a `zoray resume` with an empty ZORAY_CACHE, timed up to its first commit. FOLDER keeps the runs, so a second call at
this commit only repeats that.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute
import pyarrow.parquet

from benchmarks.support import commands
from benchmarks.support.common import ROOT, commit
from benchmarks.support.figures import Figure, compared, record

FILES = 200
TINY_ROWS = 1000
WORDS = pa.array(
    ["file", "list", "string", "value", "number", "object", "name", "class", "module", "path", "line", "key"]
)


class Measured(NamedTuple):
    """A command's peak memory in MiB, and the seconds until it has made a step."""

    memory: float
    seconds: float


def write_rows(folder: Path, rows: int, files: int, pairs: bool) -> None:
    """Write rows of about 13 tokens, no two of them equal."""
    folder.mkdir(parents=True)
    draw = np.random.default_rng(0)
    for number, numbers in enumerate(np.array_split(np.arange(rows), files)):
        one, other, answer = (WORDS.take(draw.integers(len(WORDS), size=len(numbers))) for _ in range(3))
        join = pa.compute.binary_join_element_wise
        prompts = join("Return the", one, "of", other, pa.array(numbers).cast(pa.string()), "is", " ")
        columns = {"prompt": prompts, "completion": answer} if pairs else {"text": join(prompts, answer, " ")}
        pa.parquet.write_table(pa.table(columns), folder / f"train-{number:03}.parquet")


def measure(folder: Path, cache: str, step: int, *words: str) -> Measured:
    """Run a command with a new cache, and time it up to the commit of a step."""
    os.environ["ZORAY_CACHE"] = str(folder / cache)
    os.environ.pop("ZORAY_FORK_SERVER", None)  # the forks of another server would not be counted
    began = time.time()
    command = commands.start(folder, *words)
    peak = 0
    try:
        while command.poll() is None:
            total = 0
            with suppress(psutil.Error):
                root = psutil.Process(command.pid)
                for process in (root, *root.children(recursive=True)):
                    with suppress(psutil.Error):
                        total += process.memory_full_info().pss
            peak = max(peak, total)
            time.sleep(2.0)
    finally:
        command.terminate()
    if command.returncode:
        raise SystemExit((folder / "output.txt").read_text()[-4000:])
    shutil.rmtree(folder / cache)
    return Measured(peak / 2**20, commands.rows(folder / "runs" / "run")[step]["time"] - began)


def train(folder: Path, rows: int, files: int, pairs: bool) -> Measured:
    """Make the data, and two steps on them, unless an earlier call has."""
    path = folder / "measured.json"
    if path.exists():
        return Measured(*json.loads(path.read_text()))
    write_rows(folder / "data", rows, files, pairs)
    # Packed sequences are about as long as a row, so that there are about as many examples as rows.
    form = {"prompt": "{prompt}", "text_column": "completion", "max_length": 64} if pairs else {"max_length": 16}
    keys = {
        "model": str(ROOT / "tests" / "model"),
        "task": {"kind": "causal_lm", "train": "data", **form},
        "run_name": "run",
        "optimizer": "adamw",
        "replicas": 1,
        "max_steps": 2,
        "lr_scheduler_type": "constant",
        "warmup_steps": 0,
    }
    (folder / "run.yaml").write_text(json.dumps(keys))
    measured = measure(folder, "first-cache", 0, "train", "run.yaml")
    print(f"{rows:,} rows: {measured}", flush=True)
    path.write_text(json.dumps(measured))
    return measured


def on_new_machine(folder: Path) -> float:
    """Return the seconds that a machine without a cache takes to make the next step."""
    step = len(commands.rows(folder / "runs" / "run"))
    return measure(folder, "second-cache", step, "resume", "run", f"max_steps={step + 1}").seconds


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--rows", type=int, default=10_000_000)
    parser.add_argument("--pairs", action="store_true", help="prompts and completions, in place of packed texts")
    options = parser.parse_args()
    rows = options.rows
    work = options.folder.resolve() / f"{commit()}-{rows}-{'pairs' if options.pairs else 'texts'}"
    train(work / "tiny", TINY_ROWS, 1, options.pairs)
    tenth = train(work / "tenth", rows // 10, FILES // 10, options.pairs)
    large = train(work / "large", rows, FILES, options.pairs)
    with_large = on_new_machine(work / "large")
    with_tiny = on_new_machine(work / "tiny")
    figures = [
        Figure("memory", **compared(large.memory, tenth.memory)),
        Figure("start", **compared(with_large, with_tiny)),
    ]
    record(__file__, figures, is_trial=options.pairs or rows != parser.get_default("rows"))


if __name__ == "__main__":
    main()
