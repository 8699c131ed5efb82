"""Measure a join without a shared store after 10,000 steps, relative to one after 100.

    python -m benchmarks.elasticity.late_join [--steps 10000] [--repeats 3]

The only worker cannot see the run's folder, so snapshots travel through Ray, at their default interval. The replica is
killed, and the time runs from its successor's start to its first commits. The machine has imported the libraries and
the model is tiny, so little else hides the time of catching up.
`without_snapshots` is one more late join, after they are deleted.

It needs mount namespaces (`unshare`), and an idle machine.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import tempfile
import time
from pathlib import Path

from benchmarks.size.long_run import CONFIG
from benchmarks.support.common import write_rows
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.raylets import Job, Raylets
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_yaml

EARLY = 100


def reach(job: Job, step: int) -> int:
    """Wait until a step is committed, and return the latest. Steps are too short for `Job.until`."""
    folder = RunFolder(job.path)
    while (latest := (folder.last("steps") or {"step": -1})["step"]) < step:
        assert job.process.poll() is None, (job.path.parents[1] / "output.txt").read_text()
        time.sleep(0.02)
    return int(latest)


def join_seconds(job: Job, step: int, deletes_snapshots: bool = False) -> float:
    """Kill the replica after a step, and return the time from its successor's start until the run goes on."""
    reach(job, step)
    (replica,) = job.active()
    os.kill(replica.pids[0], signal.SIGKILL)
    if deletes_snapshots:
        for snapshot in job.path.glob("snapshots/step-*"):
            shutil.rmtree(snapshot, ignore_errors=True)
    killed_at = reach(job, 0)
    reach(job, killed_at + 2)  # one more step may have been on its way
    ended = time.time()
    # Not from the kill: a machine on which replicas keep dying gets the next one only after a pause.
    starts = [row["time"] for row in RunFolder(job.path).scan("events") if row["event"] == "started"]
    seconds = ended - float(starts[-1])
    print(f"a join after {killed_at} steps: {seconds:.2f} s", flush=True)
    return seconds


def measure(folder: Path, steps: int, repeats: int) -> Figure:
    """Time the early and the late joins of one run."""
    write_rows(folder / "rows.jsonl", ({"text": f"the fox {row} jumps", "label": row % 2} for row in range(16)))
    keys = CONFIG | {"compact": False, "save_total_limit": None, "max_steps": 10**9}
    (folder / "run.yaml").write_text(dump_yaml(keys))
    (folder / "runs").mkdir()
    with Raylets() as cluster:
        cluster.add(1, hidden=folder / "runs")
        job = Job(folder, "late", ["run.yaml"])
        try:
            early = [join_seconds(job, EARLY + 10 * number) for number in range(repeats)]
            # Apart, so that they find snapshots of different ages.
            late = [join_seconds(job, steps + number * steps // 30) for number in range(repeats)]
            replayed = join_seconds(job, steps, deletes_snapshots=True)
            print(*(line for line in job.log.splitlines() if "replica r" in line), sep="\n")
            assert "through Ray" in job.log
        finally:
            job.process.kill()
            job.process.wait()
    return Figure("join", **paired(late, early), without_snapshots=replayed)


def main() -> None:
    """Measure, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=10_000, help="steps before the late joins")
    parser.add_argument("--repeats", type=int, default=3, help="number of joins on each side")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figure = measure(Path(folder), options.steps, options.repeats)
    record(__file__, [figure], is_trial=options.steps != parser.get_default("steps"))


if __name__ == "__main__":
    main()
