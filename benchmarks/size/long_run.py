"""A long run that is compacted as it goes: its disk, a join and a resume, relative to those after a tenth of it.

    python -m benchmarks.size.long_run FOLDER [--steps 100000] [--repeats 3]

The tiny model's linear probe trains with SPSA along one direction: the cheapest step that Zoray has. FOLDER keeps the
runs, so a second call continues them, and repeats the timing. With `--repeats 0` it only trains.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.support.common import ROOT, seconds
from benchmarks.support.figures import Figure, compared, paired, record
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_yaml

ZORAY = [sys.executable, "-m", "zoray"]
CONFIG = {
    "model": str(ROOT / "tests" / "model"),
    "task": {
        "kind": "classification",
        "train": "rows.jsonl",
        "prompt": "{text} It is",
        "label_words": {0: "a", 1: "the"},
        "examples": 4,
        "max_length": 32,
    },
    "trainable": "head",
    "estimator": "spsa",
    "method": "mezo",
    "directions": 1,
    "learning_rate": 1e-4,
    "lr_scheduler_type": "constant",
    "replicas": 1,
    "threads_per_replica": 1,
    "compact": True,
    "save_total_limit": 1,
}


def zoray(*words: object) -> None:
    """Run a command without its output."""
    subprocess.run([*ZORAY, *map(str, words)], check=True, stdout=subprocess.DEVNULL)


def disk(run: Path) -> int:
    """Bytes of a run without its tables. A file with two names counts twice, as it does in a copy."""
    return sum(path.stat().st_size for path in run.rglob("*") if path.is_file() and path.parent.name != "metrics")


def resume_and_join(run: Path, copy: Path) -> tuple[float, float]:
    """Seconds from `zoray resume` of a copy to its first step, and from `zoray scale` until a second replica is in."""
    shutil.copytree(run, copy)
    table = copy / "metrics" / "steps.jsonl"
    size = table.stat().st_size
    began = time.perf_counter()
    with subprocess.Popen([*ZORAY, "resume", str(copy), "max_steps=1000000000"], stdout=subprocess.DEVNULL) as job:

        def wait_until(happened: Callable[[], bool]) -> None:
            while not happened():
                if job.poll() is not None:
                    raise SystemExit(f"the resumed run has ended with status {job.returncode}")
                time.sleep(0.02)

        def join() -> None:
            zoray("scale", copy, 2)
            wait_until(lambda: "replica r1 joins" in (copy / "log.txt").read_text())

        try:
            wait_until(lambda: table.stat().st_size > size)
            times = (time.perf_counter() - began, seconds(join))
        finally:
            job.terminate()
    shutil.rmtree(copy)
    return times


def train(long: Path, short: Path, steps: int) -> None:
    """Make a run, and a copy of it after a tenth of its steps. An interrupted run is continued."""
    work = long.parent
    work.mkdir(parents=True, exist_ok=True)
    examples = ({"text": f"the quick brown fox {row} jumps", "label": row % 2} for row in range(16))
    (work / "rows.jsonl").write_text("".join(json.dumps(example) + "\n" for example in examples))
    (work / "run.yaml").write_text(dump_yaml(CONFIG))
    keys = [f"save_steps={max(1, steps // 100)}", f"output_dir={work}", f"run_name={long.name}"]
    if not short.exists():
        shutil.rmtree(long, ignore_errors=True)
        zoray("train", work / "run.yaml", *keys, f"max_steps={steps // 10}")
        shutil.copytree(long, short)
    if RunFolder(long).last("digests")["step"] < steps:
        zoray("resume", long, f"max_steps={steps}")


def main() -> None:
    """Train, measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--steps", type=int, default=100_000)
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    steps = arguments.steps
    work = arguments.folder.resolve() / str(steps)
    long, short = work / "long", work / "short"
    train(long, short, steps)
    zoray("verify", long)
    assert RunFolder(long).last("digests")["step"] == steps, "the run is not finished: repeat the command"
    if not arguments.repeats:
        return
    long_disk, short_disk = disk(long), disk(short)
    tables = sum(path.stat().st_size for path in (long / "metrics").iterdir())
    times = [resume_and_join(run, work / "copy") for _ in range(arguments.repeats) for run in (long, short)]
    resumes, joins = zip(*times, strict=True)
    figures = [
        Figure("disk", **compared(long_disk / 1024, short_disk / 1024), tables_mib=tables / 2**20),
        Figure("join", **paired(joins[::2], joins[1::2])),
        Figure("resume", **paired(resumes[::2], resumes[1::2])),
    ]
    record(__file__, figures, is_trial=steps != parser.get_default("steps"))


if __name__ == "__main__":
    main()
