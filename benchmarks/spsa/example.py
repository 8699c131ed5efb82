"""The README's cluster example with three seeds, as a user runs it: python -m benchmarks.spsa.example.

`zoray init zero3` writes it. The time is that of the whole `zoray train` on this machine, without the model's download.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.commands import zoray
from benchmarks.support.common import FEW_STEPS, sized
from benchmarks.support.figures import Figure, record
from zoray.model.weights.source import weight_files
from zoray.run.folder import RunFolder
from zoray.run_file.load import load

SEEDS = sized((0, 1, 2), (0,))


def train(folder: Path, seed: int) -> Figure:
    """Return the time of one run, and its accuracy at each evaluation."""
    name = f"seed-{seed}"
    began = time.monotonic()
    ended = zoray("train", "run.yaml", f"seed={seed}", f"run_name={name}", *FEW_STEPS, folder=folder)
    seconds = time.monotonic() - began
    if ended.returncode:
        raise ChildProcessError(ended.stdout + ended.stderr)
    evaluations = RunFolder(folder / "runs" / name).rows("evaluations")
    return Figure(f"seed-{seed}", seconds=seconds, accuracy=[row["accuracy"] for row in evaluations])


def main() -> None:
    """Measure, and record the figures."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    with TemporaryDirectory() as name:
        folder = Path(name)
        zoray("init", "zero3", folder=folder).check_returncode()
        weight_files(load(folder / "run.yaml").model_keys)
        record(__file__, [train(folder, seed) for seed in SEEDS])


if __name__ == "__main__":
    main()
