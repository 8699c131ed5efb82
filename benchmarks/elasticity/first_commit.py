"""The phases from `zoray train configs/zero3.yaml` to its first commit, beside the time of their matrix products.

    python -m benchmarks.elasticity.first_commit [--beside OTHER/.venv/bin/zoray] [--pairs N] [KEY=VALUE]...

Run `python configs/quickstart/prepare.py` first. Each start has an empty cache of tokens. A phase lasts from its first
line of output to that of the next. The limit of the calibration, the evaluation and a step is the time that their real
tokens take in the blocks' linear layers alone, in batches of 512, divided among the shards.

With `--beside`, another installation runs the same file in turn, and its times are printed but not recorded. Only the
first pair trains to the end, for the final accuracy.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.common import ROOT
from benchmarks.support.figures import Figure, paired, record
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run_file.load import RunFile
from zoray.shards.blocks import transformer_blocks
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task

CONFIG = ROOT / "configs" / "zero3.yaml"

FIRST_LINES = {
    "loading": "starting processes",
    "calibration": "preparing the trained parameters",
    "check": "running the self-check",
    "evaluation": "started at step 0",
    "commit": "step 0: held-out",  # it is logged with the step
}

CALIBRATED_ROWS = 128 + 2 * 32
"""The recorded examples, and both signs of those that give the scale."""


def phases(command: Path, overrides: list[str], to_the_end: bool) -> dict[str, float]:
    """Return the seconds of each phase of one start."""
    with TemporaryDirectory() as folder:
        words = [command, "train", CONFIG, "run_name=timed", "threads_per_replica=1", *overrides]
        environment = os.environ | {"ZORAY_CACHE": f"{folder}/cache"}
        begins = {"ray": time.monotonic()}
        with subprocess.Popen(words, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
            for line in process.stdout or ():
                print(f"{time.monotonic() - begins['ray']:6.1f} {line}", end="")
                for phase in (phase for phase, first in FIRST_LINES.items() if line.startswith(first)):
                    begins.setdefault(phase, time.monotonic())
                    if phase == "commit" and not to_the_end:
                        process.send_signal(signal.SIGINT)
        if missing := FIRST_LINES.keys() - begins.keys():
            raise ChildProcessError(f"The run has not shown these phases: {sorted(missing)}")
        step = next(iter(RunFolder(Path(folder, "runs", "timed")).rows("steps")))["seconds"]
    seconds = {phase: begins[following] - begins[phase] for phase, following in pairwise(begins)}
    seconds["evaluation"] -= step
    return seconds | {"step": step, "total": begins["commit"] - begins["ray"]}


@torch.no_grad()
def limits() -> dict[str, float]:
    """Return the seconds that the matrix products of each phase take."""
    torch.set_num_threads(1)
    config = RunFile(CONFIG, ["dtype=float32"]).complete()
    modules = (module for block in transformer_blocks(load_model(config)) for module in block.modules())
    layers = [module for module in modules if isinstance(module, torch.nn.Linear)]
    inputs = {layer.in_features: torch.randn(512, layer.in_features) for layer in layers}
    times = []
    for _ in range(3):
        started = time.perf_counter()
        for layer in layers:
            layer(inputs[layer.in_features])
        times.append(time.perf_counter() - started)
    tokens = load_task(config, load_tokenizer(config.model_keys)).tokens_per_example
    row = statistics.median(times) / 512 * tokens / config.memory.shards
    # The lowest third of the blocks runs once for all directions that share an example.
    step_rows = (2 * config.plan.examples + config.plan.distinct_examples) / 3
    return {"calibration": CALIBRATED_ROWS * row, "evaluation": config.max_eval_samples * row, "step": step_rows * row}


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--beside", type=Path)
    parser.add_argument("--pairs", type=int, default=2)
    parser.add_argument("overrides", nargs="*")
    args = parser.parse_args()
    ours = []
    theirs = []
    for pair in range(args.pairs):
        ours.append(phases(Path(sys.executable).with_name("zoray"), args.overrides, to_the_end=not pair))
        if args.beside:
            theirs.append(phases(args.beside.absolute(), args.overrides, to_the_end=not pair))
    for phase in ours[0] if theirs else ():
        print(phase, paired(*([start[phase] for start in side] for side in (ours, theirs))))
    medians = {phase: statistics.median(start[phase] for start in ours) for phase in ours[0]}
    of_products = limits()
    figures = [Figure(phase, seconds=seconds, limit=of_products.get(phase)) for phase, seconds in medians.items()]
    record(__file__, figures, is_trial=bool(args.overrides))


if __name__ == "__main__":
    main()
