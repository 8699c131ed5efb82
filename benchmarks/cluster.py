"""Bytes and time between coordinator and replicas: python -m benchmarks.cluster [MODEL DATA].

Runs of a small model, started as a user starts them. The figures are those that each run writes about
its own steps. Two replicas use one core each, so their speed is compared with that of one replica.

With a MODEL and a file of SST-2 sentences, only that speed is measured on them, and how much of it the machine allows:
two processes that share its memory and its clock are not twice as fast as one.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common import Row, small_run, write_section
from benchmarks.elastic import ROOT, rows, zoray

STEPS, DIRECTIONS, PAIRS = 40, 16, 3

FORWARDS = """
import sys, time, torch, transformers
torch.set_num_threads(1)
model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32).eval()
ids = torch.ones(16, 32, dtype=int)
done, began = 0, time.time()
with torch.no_grad():
    while time.time() < float(sys.argv[2]):
        model(ids, use_cache=False, logits_to_keep=1)
        done += 1
        began = time.time() if done == 1 else began
print((done - 1) / (time.time() - began))
"""
"""Forwards a second in one process, until a time."""


def run(folder: Path, name: str, replicas: int, settings: list[str], steps: int = STEPS) -> Path:
    """One run; returns its folder."""
    keys = [f"run_name={name}", f"max_steps={steps}", f"replicas={replicas}"]
    done = zoray("train", *settings, *keys, folder=folder)
    assert done.returncode == 0, done.stderr
    return folder / "runs" / name


def allowed(model: str) -> float:
    """Speed of two processes that only run the model's forward / of one."""
    speeds = []
    for processes in (1, 2):
        command = [sys.executable, "-c", FORWARDS, model, str(time.time() + 25)]
        running = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(processes)]
        speeds.append(sum(float(process.communicate()[0]) for process in running))
    return speeds[1] / speeds[0]


def real_model(model: str, data: str) -> None:
    """Add the speed of two replicas of a real model to the section."""
    path = str(Path(model).resolve())
    settings = [str(ROOT / "benchmarks" / "real.yaml"), f"model={path}", f"task.train={Path(data).resolve()}"]
    settings += ["threads_per_replica=1", "method=mezo", "learning_rate=1e-7"]
    ratios, limits = [], []
    with tempfile.TemporaryDirectory() as made:
        for pair in range(2):
            limits.append(allowed(path))
            found = [rows(run(Path(made), f"pair{pair}-{n}", n, settings, 6))[2:] for n in (1, 2)]
            one, two = (statistics.median(row["seconds"] for row in each) for each in found)
            ratios.append(one / two)
    ratio, limit = statistics.mean(ratios), statistics.mean(limits)
    text = f"{ratio:.2f} of {limit:.2f} ({ratio / limit:.2f})"
    figure = f"{Path(model).name}: speed of 2 replicas / 1, of what the machine allows"
    rest = [Row(figure, text, "≥ 0.97", ratio >= 0.97 * limit)]
    write_section("cluster", "Between coordinator and replicas", "python -m benchmarks.cluster", rest, add=True)


def main() -> None:
    """Measure and write the section `cluster` of RESULTS.md."""
    if len(sys.argv) == 3:
        real_model(*sys.argv[1:])
        return
    ratios, overheads, commits = list[float](), list[float](), list[float]()
    with tempfile.TemporaryDirectory() as made:
        for pair in range(PAIRS):
            seconds = {}
            for replicas in (1, 2):
                path = run(Path(made), f"pair{pair}-{replicas}", replicas, small_run(Path(made)))
                found = rows(path)[5:]
                seconds[replicas] = statistics.median(row["seconds"] for row in found)
            ratios.append(seconds[1] / seconds[2])
            overheads += [1e3 * (row["seconds"] - row["probe_seconds"]) for row in found]
            commits += [1e3 * row["commit_seconds"] for row in found]
        ledger = (path / "ledger" / "commits.bin").read_bytes()
        header = 16 + int.from_bytes(ledger[8:12], "little") + 32
        exchanged = (found[-1]["sent"] + found[-1]["received"]) / (STEPS * DIRECTIONS)
    spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    title, beyond = f"{DIRECTIONS} directions", f"{statistics.median(overheads):.0f} ms"
    result = [
        Row(f"ledger per step of {title}, default method", f"{(len(ledger) - header) / STEPS:.0f} B", "≤ 128 B",
            len(ledger) - header <= 128 * STEPS),
        Row("sent and received per direction, commits included", f"{exchanged:.0f} B", "≤ 128 B", exchanged <= 128),
        Row(f"time of a step beyond its probes, {title}, 2 replicas", beyond, "reported", None),
        Row("of which writing the commit", f"{statistics.median(commits):.1f} ms", "reported", None),
        Row("speed of 2 replicas / 1, a core each", spread, "≥ 1.9", statistics.median(ratios) >= 1.9),
    ]  # fmt: skip
    write_section("cluster", "Between coordinator and replicas", "python -m benchmarks.cluster", result)


if __name__ == "__main__":
    main()
