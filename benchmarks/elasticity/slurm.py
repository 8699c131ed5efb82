"""Measure how long a run on a Slurm job array pauses when its jobs are requeued.

    python -m benchmarks.elasticity.slurm

configs/slurm.sbatch runs as an array of four jobs, of which three fit on the node. Each running job is requeued in
turn, the lead last, and then all together. A pause is the longest time between two commits, from the signal until
three jobs work again. The exit is the time from the signal until the job's processes are gone. The ledger is compared
with that of one undisturbed replica. The model is tiny, so the times have no loading of large weights in them.
benchmarks/support/slurm.py says what this needs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import psutil

from benchmarks.elasticity.faults import beside_undisturbed, settings
from benchmarks.support import slurm
from benchmarks.support.commands import rows, zoray
from benchmarks.support.common import ROOT
from benchmarks.support.figures import Figure, record
from benchmarks.support.namespaces import is_on_loopback, on_loopback
from tests.support.paths import MODEL
from zoray.run.folder import RunFolder

RUNNING = 3


def processes() -> dict[psutil.Process, str]:
    """Return the processes of all jobs, each with its job."""
    found = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error, KeyError):
            found[process] = "{SLURM_ARRAY_JOB_ID}_{SLURM_ARRAY_TASK_ID}".format(**process.environ())
    return found


def lead(run: Path) -> str:
    """Return the job that has the run's lock."""
    return processes()[psutil.Process(RunFolder(run).store.owner()["pid"])]


def running() -> list[str]:
    """Return the jobs that run."""
    return [job for job, state in slurm.jobs().items() if state == "RUNNING"]


def wait_for_all(run: Path, since: float) -> None:
    """Wait until all jobs that fit have worked for some steps."""

    def have_worked() -> bool:
        last = rows(run)[-5:]
        return len(last) == 5 and all(row["time"] > since and row["replicas"] == RUNNING for row in last)

    slurm.until(have_worked)


def requeue(run: Path, jobs: list[str]) -> tuple[float, float]:
    """Requeue some jobs, and return the run's pause and the time of their exit."""
    theirs = [process for process, job in processes().items() if job in jobs]
    step = len(rows(run))
    slurm.command("scontrol", "requeue", ",".join(jobs))
    left = slurm.until(lambda: not any(process.is_running() for process in theirs))
    wait_for_all(run, time.time())
    times = [row["time"] for row in rows(run)[step - 1 :]]
    return max(later - earlier for earlier, later in pairwise(times)), left


def measure(folder: Path) -> list[Figure]:
    """Requeue the jobs, stop the run, and compare its ledger. This process must be `on_loopback`."""
    slurm.start(folder / "slurm", RUNNING)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    keys = [*settings(folder), f"model={MODEL}", "directions=6", f"output_dir={folder / 'runs' / 'all'}"]
    script = str(ROOT / "configs" / "slurm.sbatch")
    array = slurm.command("sbatch", "--parsable", "--cpus-per-task=1", script, *keys, folder=folder)
    run = folder / "runs" / "all" / f"slurm-{array}"
    try:
        wait_for_all(run, 0.0)
        first_lead = lead(run)
        guests = [requeue(run, [job]) for job in running() if job != first_lead]
        times = {"guest": tuple(map(max, zip(*guests, strict=True))), "lead": requeue(run, [first_lead])}
        times["second-lead"] = requeue(run, [lead(run)])
        times["all"] = requeue(run, running())
        assert zoray("stop", str(run), folder=folder).returncode == 0
        ended = slurm.until(lambda: not slurm.jobs())
    finally:
        for output in sorted(folder.glob("zoray-*.out")):
            print(
                f"{output.name}:",
                *(line for line in output.read_text().splitlines() if "step" not in line[:5]),
                sep="\n",
            )
    seconds = sorted(row["seconds"] for row in rows(run))
    ledger = beside_undisturbed(SimpleNamespace(path=run), [*keys, "threads_per_replica=1"])
    figures = [Figure(who, pause=pause, exit=left) for who, (pause, left) in times.items()]
    return [*figures, Figure("run", ledger=ledger, step=seconds[len(seconds) // 2], end=ended)]


def main() -> None:
    """Measure in namespaces of its own, and record the figures."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    if not is_on_loopback():
        command = on_loopback(sys.executable, "-m", __spec__.name)
        sys.exit(subprocess.call(command, env=os.environ | {"HF_HUB_OFFLINE": "1"}))
    with tempfile.TemporaryDirectory() as folder:
        figures = measure(Path(folder))
    record(__file__, figures)


if __name__ == "__main__":
    main()
