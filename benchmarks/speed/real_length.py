"""Steps of a real length beside TRL, on all cores.

    python -m benchmarks.speed.real_length [--parts PART ...]

Both sides train the same LoRA adapter in float32, each in a process of its own, with the same threads and settings of
the allocator. They take their steps in turn, and the first is not counted. Zoray has its defaults; its step includes
the coordinator's arithmetic and the update. TRL runs without gradient checkpointing, which is its faster setting.

The part `checkpointing` times nothing. It measures the peak memory of the row beside TRL's default, which has gradient
checkpointing. There TRL keeps the allocator's defaults too, since Zoray's settings trade memory for time.

TRL flushes denormal numbers. Its `torch_compile` and vLLM are not tried. Peaks are those of the whole process, loading
included. The time of the matrix products includes attention's kernels, and is taken in one further step.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.common import MODEL, sized
from benchmarks.support.figures import Figure, compared, paired, record
from benchmarks.support.long_work import WORK, write_run
from benchmarks.support.stepper import stepper
from zoray.system.cpus import physical_cores

PAIRS = sized(2, 1)


def prepare(name: str, folder: Path, model: str, keys: Sequence[str] = ()) -> Path:
    """Set the environment of both trainers, and return the run file of a `WORK`."""
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")  # as `zoray train` does
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    return write_run(name, folder, model, [f"threads_per_replica={physical_cores()}", *keys])


def compare(name: str, folder: Path, model: str, keys: Sequence[str] = (), pairs: int = PAIRS) -> list[Figure]:
    """Return the time and the peak MiB of one `WORK`."""
    run_file = prepare(name, folder, model, keys)
    with stepper(run_file) as of_zoray, stepper(run_file, trl_settings={}) as of_trl:
        _, *steps = [(of_zoray(), of_trl()) for _ in range(1 + pairs)]
        products = of_zoray(only_products=True).seconds
    ours, theirs = zip(*steps, strict=True)
    times = [[step.seconds for step in side] for side in (ours, theirs)]
    tokens = [sum(step.generated for step in side) for side in (ours, theirs)]
    return [
        Figure(f"{name}-time", **paired(*times), products=products, sampled_tokens=tokens),
        Figure(f"{name}-memory", **compared(ours[-1].peak / 2**20, theirs[-1].peak / 2**20)),
    ]


def beside_checkpointing(folder: Path, model: str) -> list[Figure]:
    """Return the peak MiB in one step on a long row, where TRL has its default checkpointing."""
    run_file = prepare("row", folder, model)
    with stepper(run_file, trl_settings={"gradient_checkpointing": True}) as of_trl:
        theirs = of_trl().peak
    with stepper(run_file) as of_zoray:
        ours = of_zoray().peak
    return [Figure("checkpointing", **compared(ours / 2**20, theirs / 2**20))]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = {name: partial(compare, name) for name in WORK} | {"checkpointing": beside_checkpointing}
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    for name in parser.parse_args().parts:
        with TemporaryDirectory() as folder:
            record(__file__, parts[name](Path(folder), MODEL))


if __name__ == "__main__":
    main()
