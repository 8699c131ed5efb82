"""`calibrated` beside `head`, both at their defaults, with label words and 16 examples a class.

    python -m benchmarks.spsa.few_examples DATA [TASK ...]

DATA has the folders sst2 and trec, with train.jsonl and validation.jsonl. The model is DistilRoBERTa, with the prompts
and the splits of mezo_table.py. The defaults were chosen on the split 13, which is left out. The last step counts.
"""

from __future__ import annotations

import argparse
import json
import math
import tempfile
from pathlib import Path
from statistics import fmean, stdev

import torch

from benchmarks.spsa.mezo_table import PROMPTS, configure, write_split
from benchmarks.support.common import ALL_HELD_OUT, FEW_STEPS, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun

MODEL = "distilbert/distilroberta-base"
SPLITS = sized((21, 42, 87), (21, 42))
HELD_OUT = sized(500, 16)


def accuracy(data: Path, task: str, split: int, trainable: str, folder: Path) -> float:
    """Train, and return the held-out accuracy."""
    keys = [f"model={MODEL}", f"trainable={trainable}", f"seed={split}", f"max_eval_samples={HELD_OUT}", ALL_HELD_OUT]
    keys += [f"task.template={task}", f"task.prompt={json.dumps(PROMPTS[task])}"]
    keys += [f"task.train={write_split(data, task, split, folder)}", f"task.eval={data / task / 'validation.jsonl'}"]
    run = LocalRun(configure(keys, FEW_STEPS))
    list(run.steps())
    result = run.evaluate()
    print(f"{task}, split {split}, {trainable}: {result.text(run.config.task.metric)}", flush=True)
    return result.accuracy


def measure(data: Path, task: str, folder: Path) -> Figure:
    """Return a task's accuracies, and the standard error of their difference over the splits."""
    ours, head = ([accuracy(data, task, split, name, folder) for split in SPLITS] for name in ("calibrated", "head"))
    error = stdev(one - other for one, other in zip(ours, head, strict=True)) / math.sqrt(len(SPLITS))
    return Figure(task, ours=fmean(ours), baseline=fmean(head), error=error, splits=ours, baseline_splits=head)


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("tasks", nargs="*", default=list(PROMPTS), help="default: all")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for task in args.tasks:
        with tempfile.TemporaryDirectory() as folder:
            record(__file__, [measure(args.data.resolve(), task, Path(folder))])


if __name__ == "__main__":
    main()
