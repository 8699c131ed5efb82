"""RoBERTa-large with 16 examples a class, beside MeZO's paper.

    python -m benchmarks.spsa.mezo_table DATA FOLDER [KEY=VALUE]

DATA has the folders sst2 and trec, with train.jsonl and validation.jsonl. FOLDER gets the splits and each run's result.
A run that has one is not repeated, and an interrupted one is continued. Keys, such as `trainable=head`, change the run.

The prompts and the label words are those of medium_models/run_fewshot.sh in github.com/princeton-nlp/MeZO. Its mezo.sh
takes 100,000 steps of 64 examples on both sides: 12.8 million forward passes of an example, for each rate of a grid.
Here each split has one run of SPSA, whose last step counts. The splits are drawn from DATA, and are not the paper's.

The paper is Malladi et al. 2023 (arXiv 2305.17333). Its accuracies in RESULTS.md are checked against summaries of
FZOO's comparison, and not against the paper itself. A figure's key has the task and the keys of its runs.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import random
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import mean

from benchmarks.support.common import ALL_HELD_OUT, SUPPORT, sized
from benchmarks.support.curves import Curve, Schedule, ZorayTrainer, curve_of
from benchmarks.support.figures import Figure, record
from zoray.run_file.load import load
from zoray.schema import RunConfig

MODEL = "FacebookAI/roberta-large"
RECIPE = ["trainable=calibrated"]

PROMPTS = {"sst2": "{sentence.strip()} It was <mask>.", "trec": "<mask>: {text.strip()}"}

EXAMPLES_PER_CLASS = 16
SPLITS = sized((13, 21, 42), (13, 21))
MOST_PASSES = 20_000


def write_split(data: Path, task: str, seed: int, folder: Path) -> Path:
    """Draw the training rows of a split. Most rows of SST-2 are phrases: it gets those that end as a sentence does."""
    by_label = defaultdict(list)
    for line in (data / task / "train.jsonl").read_text().splitlines():
        row = json.loads(line)
        if task != "sst2" or row["sentence"].rstrip().endswith((".", "!", "?")):
            by_label[row["label"]].append(line)
    generator = random.Random(seed)
    lines = [line for label in sorted(by_label) for line in generator.sample(by_label[label], EXAMPLES_PER_CLASS)]
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{task}-split-{seed}.jsonl"
    path.write_text("".join(f"{line}\n" for line in lines))
    return path.resolve()


def configure(keys: Sequence[str], more: Sequence[str]) -> RunConfig:
    """Return the run with these keys, of which later ones win."""
    return load(SUPPORT / "learning.yaml", [*keys, *more])


def runs_of(task: str, keys: Sequence[str], budget: int, data: Path, folder: Path) -> list[Curve]:
    """Return the result of each split."""
    name = hashlib.sha256(json.dumps([*keys, budget]).encode()).hexdigest()[:8]
    shared = [f"model={MODEL}", f"task.template={task}", f"task.prompt={json.dumps(PROMPTS[task])}"]
    shared += [f"task.eval={(data / task / 'validation.jsonl').resolve()}", "max_eval_samples=null", ALL_HELD_OUT]
    curves: list[Curve] = []
    for seed in SPLITS:
        own = [*shared, f"task.train={write_split(data, task, seed, folder)}", f"seed={seed}", *keys]
        start = partial(ZorayTrainer, partial(configure, own), budget)
        schedule = Schedule(first=curves[0].points[0] if curves else None)
        curves.append(curve_of(folder / f"{task}-split-{seed}-{name}.json", start, schedule))
    return curves


def figures(task: str, curves: Sequence[Curve], keys: Sequence[str]) -> Iterator[Figure]:
    """Yield a task's accuracy before and after training."""
    first = curves[0]
    yield Figure(f"{task}-untrained", first.origin, accuracy=first.points[0].accuracy)
    accuracies = [curve.points[-1].accuracy for curve in curves]
    passes = max(curve.points[-1].passes for curve in curves)
    setting = re.sub(r"[^\w.=]+", "-", " ".join(keys))
    yield Figure(
        f"{task}-{setting}",
        first.origin,
        accuracy=mean(accuracies),
        splits=accuracies,
        passes=passes,
        weights=first.weights,
    )


def main() -> None:
    """Make the runs that are missing, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("keys", nargs="*", default=RECIPE, help=f"keys of the runs; default: {' '.join(RECIPE)}")
    parser.add_argument("--tasks", nargs="*", choices=PROMPTS, default=list(PROMPTS))
    parser.add_argument("--passes", type=int, default=MOST_PASSES, help="forward passes of an example in each run")
    args = parser.parse_args()
    for task in args.tasks:
        record(__file__, figures(task, runs_of(task, args.keys, args.passes, args.data, args.folder), args.keys))


if __name__ == "__main__":
    main()
