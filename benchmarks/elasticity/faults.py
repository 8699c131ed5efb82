"""Disturb runs on several raylets, and compare their ledgers with an undisturbed run's, byte for byte.

    python -m benchmarks.elasticity.faults picture    # a batch that follows the replicas; writes docs/elastic.svg
    python -m benchmarks.elasticity.faults takeover   # scaling and kills. This and `picture` need an idle machine
    python -m benchmarks.elasticity.faults liar       # one of four replicas negates its slopes

The runs are those of benchmarks/support/elastic.yaml, but for the picture: eight replicas on a few cores must sleep in
place of computing, so it has the small model of the tests.
"""

from __future__ import annotations

import argparse
import re
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from benchmarks.elasticity.scaling import SLOW_LOSS
from benchmarks.support.commands import ROOT, rows, zoray
from benchmarks.support.common import SUPPORT, small_run
from benchmarks.support.figures import Figure, record
from benchmarks.support.liar import corrupt
from benchmarks.support.raylets import Job, Raylets
from benchmarks.support.timeline import draw, speeds
from launch.control import Run
from zoray.ledger.log import Ledger


def settings(folder: Path) -> list[str]:
    """The run file, and data under the folder."""
    return [str(SUPPORT / "elastic.yaml"), *small_run(folder)[1:], "seed=1"]


def beside_undisturbed(job: Job, keys: list[str]) -> str:
    """Return whether the ledger is identical to that of one replica, to which nothing happens."""
    with Ledger.open(job.path / "ledger") as ledger:
        steps = ledger.next_step
    name = f"{job.path.name}-alone"
    runs = job.path.parent
    own = [f"output_dir={runs}", f"run_name={name}", f"max_steps={steps}", "replicas=1"]
    done = zoray("train", *keys, *own, folder=runs)
    assert done.returncode == 0, done.stderr
    mine, other = ((path / "ledger" / "commits.bin").read_bytes() for path in (job.path, job.path.with_name(name)))
    return "identical" if mine == other else "different"


def usual_step(steps: list[dict[str, Any]]) -> float:
    """Median seconds of a step of two replicas."""
    return float(statistics.median(row["seconds"] for row in steps if row["replicas"] == 2))


def longest_pause(steps: list[dict[str, Any]], faults: list[float]) -> float:
    """The longest time from one of some faults to the next commit, less a usual step."""
    waits = [min(row["time"] for row in steps if row["time"] > fault) - fault for fault in faults]
    return max(0.0, max(waits) - usual_step(steps))


def picture(folder: Path) -> Iterator[Figure]:
    """Scale a run with `grow: replicas` up, kill a machine and the coordinator, and scale it down."""
    (folder / "slow.py").write_text(SLOW_LOSS)
    keys = [*small_run(folder), "optimizer=adamw", "trainable={lora: {r: 2}}"]
    keys += ["loss=slow:Slow", f"task.functions_dir={folder}", "max_steps=100000", "lr_scheduler_type=constant"]
    keys += ["batch_size=8", "per_pass_batch_size=4", "grow=replicas", "max_batch_size=32", "replicas=2"]
    happened: list[tuple[float, str]] = []

    def note(event: str) -> None:
        happened.append((time.time(), event))

    def work_with(replicas: int, steps: int) -> None:
        job.until(lambda: len(job.active()) == replicas)
        job.go_on(steps)

    with Raylets() as cluster, ExitStack() as cleanup:
        cluster.add(cpus=6)
        job = Job(folder, "picture", keys)
        cleanup.callback(job.process.kill)
        work_with(2, steps=1)
        doomed = cluster.add(cpus=2)
        job.go_on(5)
        note("scale to 8")
        Run(str(job.path)).scale(8)
        work_with(8, steps=8)
        note("kill a machine")
        cluster.kill(doomed)
        work_with(6, steps=2)
        note("add a machine")
        cluster.add(cpus=2)
        work_with(8, steps=6)
        note("kill the coordinator")
        psutil.Process(job.coordinator).kill()
        job.go_on(7)
        note("scale to 4")
        Run(str(job.path)).scale(4)
        work_with(4, steps=7)
        job.stop()
    steps = rows(job.path)
    caption = "grow: replicas, on one machine. The model is tiny, and each pass of 4 examples sleeps for 2 s."
    draw(steps, happened, ROOT / "docs" / "elastic.svg", caption)

    def usual_speed(replicas: int) -> float:
        pairs = zip(steps[1:], speeds(steps), strict=True)
        return statistics.median(speed for row, speed in pairs if row["replicas"] == replicas)

    yield Figure("picture", speedup=usual_speed(8) / usual_speed(2))


def takeover(folder: Path) -> Iterator[Figure]:
    """Kill and freeze coordinators, the machine of one, and a replica."""
    keys = settings(folder)
    happened: list[tuple[float, str]] = []

    def note(event: str) -> None:
        happened.append((time.time(), event))

    with Raylets() as cluster:
        own = cluster.add(cpus=0)
        job = Job(folder, "takeover", [*keys, "replicas=1", "coordinator_node=worker"])
        job.until(lambda: (job.path / "state.json").exists())
        cluster.add(cpus=2)
        job.go_on(8)
        note("scale 2")
        Run(str(job.path)).scale(2)
        job.until(lambda: len(job.active()) == 2)
        job.go_on(8)
        assert cluster.machine_of(job.coordinator) == own
        before = [replica.pids for replica in job.active()]
        note("kill machine")
        cluster.kill(own)
        for event in ("kill coordinator",) * 3 + ("freeze coordinator",):
            job.go_on(12)
            note(event)
            process = psutil.Process(job.coordinator)
            process.kill() if event.startswith("kill") else process.suspend()
        job.go_on(12)
        kept = [replica.pids for replica in job.active()] == before
        note("kill replica")
        psutil.Process(before[0][0]).kill()
        job.go_on(2)
        job.until(lambda: len(job.active()) == 2)
        job.go_on(8)
        job.stop()
    steps = rows(job.path)
    times = {event: [at for at, kind in happened if kind == event] for _, event in happened}
    yield Figure("pause", seconds=longest_pause(steps, times["kill coordinator"]))
    yield Figure(
        "takeover",
        step=usual_step(steps),
        machine=longest_pause(steps, times["kill machine"]),
        frozen=longest_pause(steps, times["freeze coordinator"]),
        replica=longest_pause(steps, times["kill replica"]),
        models_reloaded="no" if kept else "some",
        ledger=beside_undisturbed(job, keys),
    )


def liar(folder: Path) -> Iterator[Figure]:
    """Four replicas on three machines, with the default share of checks."""
    keys = settings(folder)
    with Raylets() as cluster:
        for cpus in (2, 1, 1):
            cluster.add(cpus)
        job = Job(folder, "liar", [*keys, "replicas=4"])
        job.until(lambda: len(job.active()) == 4)
        machines = Counter(replica.node for replica in job.active())
        name = next(replica.name for replica in job.active() if machines[replica.node] == 1)
        cluster.as_driver(corrupt, name)
        began = job.step
        job.until(lambda: f"replica {name} is released" in job.log)
        (caught,) = map(int, re.findall(rf"replica {name} is released: its pass \d+ of step (\d+)", job.log))
        job.until(lambda: job.step > caught)
        job.stop()
    yield Figure("liar", steps=caught - 1 - began, ledger=beside_undisturbed(job, keys))


def main() -> None:
    """Run some parts."""
    parts = {part.__name__: part for part in (picture, takeover, liar)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--keep", type=Path, help="a folder for the runs; by default they are deleted")
    asked = parser.parse_args()
    for name in asked.parts:
        with tempfile.TemporaryDirectory() as made:
            measured = list(parts[name](asked.keep or Path(made)))
        record(__file__, measured)


if __name__ == "__main__":
    main()
