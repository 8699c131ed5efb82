"""What few-shot examples add to `trainable: head` with label words.

    python -m benchmarks.spsa.few_shot DATA [TASK ...]

DATA has the folders sst2 and trec, with train.jsonl and validation.jsonl. Each task trains on its first rows twice: at
the defaults, which have no few-shot examples, and with `task.examples: 4`. One seed, in float32 and without Ray.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

import torch

from benchmarks.support.common import MODEL, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load

TASKS = {
    "sst2": {"kind": "classification", "prompt": "{sentence} It was", "label_words": {0: "terrible", 1: "great"}},
    "trec": {"template": "trec", "prompt": "Question: {text}\nType:"},
}
ROWS = sized(480, 48)
HELD_OUT = sized(400, 16)


def accuracy(path: Path, examples: int) -> float:
    """Train, and return the held-out accuracy."""
    run = LocalRun(load(path, [f"task.examples={examples}"]))
    list(run.steps())
    return run.evaluate().accuracy


def measure(data: Path, name: str, folder: Path) -> Figure:
    """Return both accuracies of a task."""
    for split, count in (("train", ROWS), ("validation", HELD_OUT)):
        lines = (data / name / f"{split}.jsonl").read_text().splitlines(keepends=True)
        (folder / f"{split}.jsonl").write_text("".join(lines[:count]))
    task = TASKS[name] | {"train": "train.jsonl", "eval": "validation.jsonl"}
    path = folder / "run.yaml"
    path.write_text(json.dumps({"model": MODEL, "task": task, "trainable": "head", "max_eval_samples": None}))
    return Figure(name, ours=accuracy(path, 0), baseline=accuracy(path, 4))


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help="default: all")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for name in args.tasks:
        with tempfile.TemporaryDirectory() as folder:
            record(__file__, [measure(args.data, name, Path(folder))])


if __name__ == "__main__":
    main()
