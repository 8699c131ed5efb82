"""Steps of a real length beside TRL, on all cores: python -m benchmarks.real_length [--parts PART ...].

Both sides train the same LoRA adapter in float32, each in a process of its own, with the same threads and settings of
the allocator. They take their steps in turn, and the first is not counted. Zoray has its defaults; its step includes
the coordinator's arithmetic and the update. TRL runs without gradient checkpointing, which is its faster setting.

The part `checkpointing` times nothing. It measures the peak memory of the row beside TRL's default, which has gradient
checkpointing. There TRL keeps the allocator's defaults too, since Zoray's settings trade memory for time.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.common import MODEL, Ratio, Row, spread, write_section
from benchmarks.long_work import WORK, write_run
from benchmarks.stepper import stepper
from zoray._core.system.cpus import physical_cores

PAIRS = 2
MEMORY_TARGET = 0.6


def prepare(name: str, folder: Path, model: str, keys: Sequence[str] = ()) -> Path:
    """Set the environment of both trainers, and return the run file of a `WORK`."""
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")  # as `zoray train` does
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    return write_run(name, folder, model, [f"threads_per_replica={physical_cores()}", *keys])


def compare(name: str, folder: Path, model: str, keys: Sequence[str] = (), pairs: int = PAIRS) -> list[Row]:
    """Return the rows of one `WORK`."""
    run_file = prepare(name, folder, model, keys)
    with stepper(run_file) as of_zoray, stepper(run_file, trl_settings={}) as of_trl:
        _, *steps = [(of_zoray(), of_trl()) for _ in range(1 + pairs)]
        products = of_zoray(only_products=True).seconds
    ours, theirs = zip(*steps, strict=True)
    times = Ratio([step.seconds for step in ours], [step.seconds for step in theirs])
    timed = f"{spread(times.ratios, digits=2)}; {median(times.a):.2f} s / {median(times.b):.2f} s"
    if ours[0].generated:
        tokens = (f"{sum(step.generated for step in side):,}" for side in (ours, theirs))
        timed += f"; {' and '.join(tokens)} tokens sampled"
    figure, target, _ = WORK[name]
    return [
        Row(f"{figure} / TRL's", timed, f"≤ {target}", times.median <= target),
        memory_row(name, ours[-1].peak, theirs[-1].peak),
        products_row(name, median(times.a), products),
    ]


def beside_checkpointing(folder: Path, model: str) -> list[Row]:
    """Return the row of the peak memory in one step on a long row, where TRL has its default checkpointing."""
    run_file = prepare("row", folder, model)
    with stepper(run_file, trl_settings={"gradient_checkpointing": True}) as of_trl:
        theirs = of_trl().peak
    with stepper(run_file) as of_zoray:
        ours = of_zoray().peak
    return [memory_row("row, one step, with TRL's default gradient checkpointing", ours, theirs)]


def memory_row(name: str, ours: int, theirs: int) -> Row:
    """Return the row of two peaks in bytes."""
    text = f"{ours / theirs:.2f}; {ours >> 20:,} MiB / {theirs >> 20:,} MiB"
    return Row(f"{name}: peak memory / TRL's", text, f"≤ {MEMORY_TARGET}", ours <= MEMORY_TARGET * theirs)


def products_row(name: str, seconds: float, products: float) -> Row:
    """Return the row that says how far Zoray's time is from that of its matrix products."""
    text = f"{seconds / products:.2f}; {seconds:.2f} s / {products:.2f} s"
    return Row(f"{name}: Zoray's time / that of its matrix products", text, "reported", None)


def main() -> None:
    """Add rows to the section `real-length` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = {name: partial(compare, name) for name in WORK} | {"checkpointing": beside_checkpointing}
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    for name in parser.parse_args().parts:
        with TemporaryDirectory() as folder:
            rows = parts[name](Path(folder), MODEL)
        write_section("real-length", "Steps of a real length", "python -m benchmarks.real_length", rows, add=True)


if __name__ == "__main__":
    main()
