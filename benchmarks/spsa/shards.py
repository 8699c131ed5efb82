"""ZeRO-3 shards beside whole replicas.

    python -m benchmarks.spsa.shards DATA [PART ...]

DATA is the folder of data sets. Every process has one thread, and the commands run one after the other.

- speed: `calibrated` on SST-2, five steps and two evaluations of 64 rows, on two resident replicas and on two shards,
  twice in turn. The first step overlaps an evaluation, and does not count.
- memory: one step of SPSA on SmolLM2-1.7B, resident and on two shards. The peak includes the loading.

A step of SPSA takes one broadcast for each block and shard, and each shard waits for the slower one at every block.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psutil

from benchmarks.support.commands import start
from benchmarks.support.common import LARGER_MODEL, MODEL, sized
from benchmarks.support.figures import Figure, compared, record
from zoray.run.folder import RunFolder

TWO_SHARDS = {"kind": "zero3", "shards": 2}
PAIRS = sized(2, 1)


class Ran(NamedTuple):
    """A command's run, its wall time, and its largest process's peak of MiB with mapped files and without."""

    folder: RunFolder
    seconds: float
    peak: float
    private_peak: float

    @property
    def steps(self) -> list[float]:
        """Return the seconds of each step."""
        return [row["seconds"] for row in self.folder.rows("steps")]


def train(work: Path, name: str, **keys: Any) -> Ran:
    """Run `zoray train`, with an empty cache of tokens."""
    (work / "run.yaml").write_text(json.dumps({"model": MODEL, "replicas": 1, "threads_per_replica": 1, **keys}))
    os.environ["ZORAY_CACHE"] = str(work / f"cache-{name}")
    started = time.perf_counter()
    process = start(work, "train", "run.yaml", f"run_name={name}")
    peaks = {"VmHWM": 0.0, "RssAnon": 0.0}
    while process.poll() is None:
        with suppress(psutil.Error, OSError):  # one has ended meanwhile
            for child in psutil.Process(process.pid).children(recursive=True):
                status = Path(f"/proc/{child.pid}/status").read_text()
                for field, kib in re.findall(r"(VmHWM|RssAnon):\s+(\d+) kB", status):
                    peaks[field] = max(peaks[field], int(kib) / 1024)
        with suppress(subprocess.TimeoutExpired):
            process.wait(1)
    if process.returncode:
        raise ChildProcessError((work / "output.txt").read_text())
    return Ran(RunFolder(work / "runs" / name), time.perf_counter() - started, *peaks.values())


def sst2(data: Path) -> dict[str, Any]:
    """Return the keys of `calibrated` on SST-2 with label words. All kinds of `memory` get passes of one size."""
    task = {
        "kind": "classification",
        "train": str(data / "sst2" / "train.jsonl"),
        "eval": str(data / "sst2" / "validation.jsonl"),
        "prompt": "{sentence} It was",
        "label_words": {0: "terrible", 1: "great"},
    }
    keys = {"task": task, "estimator": "spsa", "trainable": "calibrated", "directions_per_pass": 8}
    return keys | {"max_steps": 5, "max_eval_samples": 64}


def speed(work: Path, data: Path) -> list[Figure]:
    """Time two shards beside two resident replicas."""
    sharded: list[Ran] = []
    resident: list[Ran] = []
    for number in range(PAIRS):
        sharded.append(train(work, f"sharded-{number}", **sst2(data), memory=TWO_SHARDS))
        resident.append(train(work, f"resident-{number}", **sst2(data), replicas=2))
    steps = [[seconds for ran in side for seconds in ran.steps[1:]] for side in (sharded, resident)]
    commands = [statistics.mean(ran.seconds for ran in side) for side in (sharded, resident)]
    return [
        Figure("step", **compared(*map(statistics.median, steps)), means=[statistics.mean(side) for side in steps]),
        Figure("command", **compared(*commands)),
    ]


def memory(work: Path, data: Path) -> list[Figure]:
    """Compare the peaks of a shard and of a resident replica."""
    keys = sst2(data) | {"model": LARGER_MODEL, "max_steps": 1, "max_eval_samples": 4, "directions": 16}
    keys["trainable"] = {"calibrated": {"examples": 8}}
    sharded = train(work, "large-sharded", **keys, memory=TWO_SHARDS)
    resident = train(work, "large-resident", **keys, threads_per_replica=2)
    return [
        Figure(
            "memory",
            **compared(sharded.peak, resident.peak),
            ours_private=sharded.private_peak,
            baseline_private=resident.private_peak,
        )
    ]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=lambda path: Path(path).resolve())
    parser.add_argument("parts", nargs="*", default=["speed", "memory"])
    args = parser.parse_args()
    parts = {"speed": speed, "memory": memory}
    for part in args.parts:
        with TemporaryDirectory() as work:
            record(__file__, parts[part](Path(work), args.data))


if __name__ == "__main__":
    main()
