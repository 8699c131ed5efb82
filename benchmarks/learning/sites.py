"""Compare three sites that each have two of TREC's six classes with all rows in one place.

    python -m benchmarks.learning.sites DATA/trec

The folder has train.jsonl and validation.jsonl. Both sides train with the defaults of `optimizer: adamw`, in this
process, on equally many examples a step.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

import yaml

from benchmarks.support.common import ALL_HELD_OUT, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CLASSES = {"a": (0, 1), "b": (2, 3), "c": (4, 5)}
SEEDS = (0, 1, 2)
STEPS = sized(300, 2)
PER_SITE = 8


def accuracies(keys: dict[str, Any], folder: Path) -> list[float]:
    """Return the held-out accuracy in percent, for each seed."""
    shared = {"model": MODEL, "optimizer": "adamw", "max_steps": STEPS, "per_pass_batch_size": PER_SITE}
    (folder / "run.yaml").write_text(yaml.safe_dump(shared | keys | {"max_eval_samples": None}))
    results = []
    for seed in SEEDS:
        run = LocalRun(load(folder / "run.yaml", [f"seed={seed}", ALL_HELD_OUT]))
        for _ in run.steps():
            pass
        results.append(100 * run.evaluate().accuracy)
        print("sites" if "sites" in keys else "pooled", seed, results[-1], flush=True)
    return results


def measure(data: Path, folder: Path) -> list[Figure]:
    """Split the rows, train both ways, and return the figures."""
    lines = (data / "train.jsonl").read_text().splitlines(keepends=True)
    held_out = str(data / "validation.jsonl")
    sites = {site: {"train": str(folder / f"{site}.jsonl"), "eval": held_out} for site in CLASSES}
    for site, classes in CLASSES.items():
        Path(sites[site]["train"]).write_text("".join(line for line in lines if json.loads(line)["label"] in classes))
    task = {"labels": list(range(6)), "max_length": 128}
    apart = accuracies({"task": task, "sites": sites, "batch_size": PER_SITE}, folder)
    task |= {"train": str(data / "train.jsonl"), "eval": held_out}
    pooled = accuracies({"task": task, "batch_size": PER_SITE * len(sites)}, folder)
    sides = {"apart": apart, "pooled": pooled}
    return [Figure(name, mean=fmean(side), low=min(side), high=max(side)) for name, side in sides.items()]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        measured = measure(Path(sys.argv[1]).absolute(), Path(made))
    record(__file__, measured)
