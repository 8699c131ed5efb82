"""What SPSA costs the cluster: python -m benchmarks.cluster [--parts traffic scaling].

- traffic: bytes of a step on the wire and in the ledger. They do not depend on the model, so the model is tiny.
- scaling: the speed of two replicas of SmolLM2-135M beside that of one, with a core each. It needs an idle machine.

The runs are started as a user starts them, and the figures are those that they write about their own steps.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.commands import rows, zoray
from benchmarks.common import MODEL, Ratio, Row, small_run, write_section
from zoray import Ledger

PAIRS = 3


def train(folder: Path, name: str, keys: list[str]) -> Path:
    """Run to the end; returns the run's folder."""
    result = zoray("train", *small_run(folder), f"run_name={name}", *keys, folder=folder)
    assert result.returncode == 0, result.stderr
    return folder / "runs" / name


def traffic(folder: Path) -> Iterator[Row]:
    """A run with the defaults: 16 directions in passes of 2, and two replicas."""
    run = train(folder, "traffic", ["max_steps=60"])
    steps = [row for row in rows(run) if row["replicas"] == 2]
    first, last = steps[0], steps[-1]
    exchanged = last["sent"] + last["received"] - first["sent"] - first["received"]
    per_step = exchanged / (last["step"] - first["step"])
    with Ledger.open(run / "ledger") as ledger:
        record = len(ledger.records(0, ledger.next_step)) / ledger.next_step
    yield Row("ledger per step of 16 directions", f"{record:.0f} bytes", "≤ 128 bytes", record <= 128)
    yield Row(
        "messages per step of 16 directions, 2 replicas, without Ray's own", f"{per_step:.0f} bytes", "reported", None
    )


def step_seconds(folder: Path, name: str, replicas: int) -> float:
    """The median time of the steps in which all replicas work, without the first."""
    run = train(folder, name, [f"model={MODEL}", "task.max_length=16", "max_steps=8", f"replicas={replicas}"])
    return statistics.median(row["seconds"] for row in rows(run)[1:] if row["replicas"] == replicas)


def scaling(folder: Path) -> Iterator[Row]:
    """Runs with one and two replicas, alternately."""
    ratio = Ratio([], [])
    for pair in range(PAIRS):
        ratio.a.append(step_seconds(folder, f"one-{pair}", replicas=1))
        ratio.b.append(step_seconds(folder, f"two-{pair}", replicas=2))
    yield Row("a step of 1 replica / of 2, a core each", str(ratio), "≥ 1.9", ratio.median >= 1.9)


def main() -> None:
    """Add rows to the section `cluster` of RESULTS.md."""
    parts = {"traffic": traffic, "scaling": scaling}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="*", choices=parts, default=list(parts))
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        measured = [row for part in args.parts for row in parts[part](Path(folder))]
    write_section("cluster", "SPSA on a cluster", "python -m benchmarks.cluster", measured, add=True)


if __name__ == "__main__":
    main()
