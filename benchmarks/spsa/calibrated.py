"""`trainable: calibrated` at its defaults: python -m benchmarks.spsa.calibrated DATA FOLDER [--parts ...].

- `classes`: 30 steps on the first 480 rows of TREC, with 200 held out, in float32. They are those of `head.py`.
  The defaults were chosen on TREC and SST-2.
- `few`: 30 steps on the first 36 rows of SST-2, in bfloat16. It is evaluated halfway too, which shows overfitting.
- `long`: 20,000 forward passes on E2E in bfloat16, beside the curve of `adamw` in `zeroth_order`, which is in float32.
  FOLDER keeps the curves, as there. It draws docs/long-spsa.svg.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.spsa.zeroth_order import BACKPROP, TASKS, Comparison
from benchmarks.support.common import FEW_STEPS, MODEL, ROOT, sized
from benchmarks.support.curves import Curve, Schedule, ZorayTrainer, curve_of
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig

HELD_OUT = 200
LONG_BUDGET = sized(20_000, 600)
LONG_MARKS = (500, 1000, 2000, 4000, 8000, 12_000, 16_000)


def on_first_rows(data: Path, folder: Path, task: str, rows: int, *keys: str) -> RunConfig:
    """Return a run of `calibrated` on a task's first rows, which are copied into a folder."""
    own = [f"model={MODEL}", *TASKS[task].keys, "trainable=calibrated"]
    for key, name, count in (("train", "train", rows), ("eval", "validation", HELD_OUT)):
        lines = (data / task / f"{name}.jsonl").read_text("utf-8").splitlines(keepends=True)
        path = folder / f"{task}-{name}-{count}.jsonl"
        path.write_text("".join(lines[:count]), "utf-8")
        own.append(f"task.{key}={path}")
    return RunFile(None, [*own, *keys]).complete()


def train(key: str, config: RunConfig, *marks: int) -> Figure:
    """Return the evaluations before the first step, after the steps in `marks`, and at the end."""
    run = LocalRun(config)
    points = [run.evaluate()]
    points += [run.evaluate() for commit in run.steps() if commit.step + 1 in (*marks, config.max_steps)]
    return Figure(key, loss=[point.loss for point in points], accuracy=[point.accuracy for point in points])


def long_run(data: Path, folder: Path) -> Iterator[Figure]:
    """Yield the ends of both curves, and where AdamW has SPSA's lowest loss."""
    short = Comparison("e2e", TASKS["e2e"], data, folder)
    long = replace(short, setting=replace(short.setting, budget=LONG_BUDGET))
    start = partial(ZorayTrainer, partial(long.configure, ["trainable=calibrated", "dtype=bfloat16"]), LONG_BUDGET)
    ours = curve_of(long.path("calibrated"), start, Schedule(LONG_MARKS))
    adamw = short.zoray(BACKPROP)
    draw({"calibrated (SPSA)": ours, "adamw, with a backward pass for each": adamw}, ROOT / "docs" / "long-spsa.svg")
    best = ours.best
    yield Figure("long", ours.origin, passes=best.passes, loss=best.loss, adamw_passes=adamw.passes_to(best.loss))


def draw(curves: dict[str, Curve], path: Path) -> None:
    """Draw the eval loss over the forward passes."""
    from matplotlib.figure import Figure as Picture

    picture = Picture(figsize=(6, 3.2), layout="constrained")
    axis = picture.subplots()
    for title, curve in curves.items():
        passes, losses, _ = zip(*(point for point in curve.points if point.passes), strict=True)
        axis.semilogx(passes, losses, marker="o", markersize=3, label=title)
    axis.set(xlabel="forward passes of an example", ylabel="eval loss on E2E")
    axis.spines[["top", "right"]].set_visible(False)
    picture.legend(loc="outside lower center", ncols=2, frameon=False)
    picture.savefig(path, metadata={"Date": None})


def main() -> None:
    """Measure the parts, and record each."""
    parts = ["classes", "few", "long"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--parts", nargs="*", choices=parts, default=parts)
    args = parser.parse_args()
    if "long" in args.parts:  # first, since it forks
        record(__file__, long_run(args.data, args.folder))
    with tempfile.TemporaryDirectory() as temporary:
        configure = partial(on_first_rows, args.data, Path(temporary))
        if "classes" in args.parts:
            record(__file__, [train("classes", configure("trec", 480, "max_steps=30", *FEW_STEPS))])
        if "few" in args.parts:
            record(__file__, [train("few", configure("sst2", 36, "max_steps=30", "dtype=bfloat16", *FEW_STEPS), 15)])


if __name__ == "__main__":
    main()
