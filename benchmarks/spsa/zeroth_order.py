"""Forward passes that it takes to reach MeZO's held-out loss.

    python -m benchmarks.spsa.zeroth_order DATA FOLDER [options]

DATA has the folders sst2, trec and e2e, with train.jsonl and validation.jsonl. FOLDER gets the curve of each run. A run
that has one is not repeated, and an interrupted one is continued. Several commands may run at once, for different
tasks. Once all curves exist, the command records their figures, and draws docs/zeroth-order.svg. The curves
of RESULTS.md are in benchmarks/spsa/curves: copy those that you need not measure again.

The rules:

- The unit is one forward pass of one training example. Each task has a budget of them. Evaluations are free.
- All runs have the same tokens, order of examples, loss and held-out rows, in float32, with one seed.
- MeZO (`benchmarks.support.mezo`) trains all weights along one Gaussian direction a step, on 16 examples, at a constant
  rate. It tries three rates, and more until the best lies between two others.
- The loss to reach is the lowest of all MeZO's evaluations. MeZO's passes are those before that evaluation.
- Another run reaches it where straight lines between its evaluations first do. It ends at the next evaluation, but
  not before a fifth of the budget. No rate of Zoray's is tuned here. The defaults of `calibrated` were chosen on these
  three tasks. Those for all weights were chosen on SST-2 and TREC.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.support.common import ALL_HELD_OUT, MODEL, ROOT, SUPPORT, sized
from benchmarks.support.curves import Curve, MezoTrainer, Point, Schedule, ZorayTrainer, curve_of
from benchmarks.support.figures import Figure, record
from zoray.run_file.load import load
from zoray.schema import RunConfig


@dataclass(frozen=True)
class Setting:
    """A task: its keys, the budget of passes, the number of held-out rows, and MeZO's middle rate."""

    keys: tuple[str, ...]
    budget: int
    held_out: int
    rate: float


TASKS = {
    "sst2": Setting(("task.template=sst2",), 12_800, 256, 3e-5),
    "trec": Setting(("task.template=trec", 'task.prompt="Question: {text}\\nType:"', ALL_HELD_OUT), 6_400, 200, 2e-5),
    "e2e": Setting(("task.kind=causal_lm", "task.prompt={facts}\nText:"), 1_920, 48, 1.2e-4),
}

MEZO = "MeZO"
RECIPE = "calibrated"
BACKPROP = "adamw"

TRAINERS = {
    RECIPE: ["trainable=calibrated"],
    "defaults": ["find_rate=true"],
    "curvature": ["method=curvature"],
    "lora-1": ["method=curvature", "trainable={lora: {r: 1, target_modules: all-linear}}"],
    "fzoo": ["method=fzoo", "learning_rate=0.007"],  # the middle of the best rates on other tasks
    "subspace": ["trainable=subspace"],
    BACKPROP: ["optimizer=adamw"],
}
"""The keys of Zoray's runs."""

TITLES = {
    RECIPE: "`trainable: calibrated`",
    "defaults": "`find_rate`, all weights",
    "curvature": "`curvature`, all weights",
    "lora-1": "SPSA, LoRA of rank 1",
    "fzoo": "`fzoo` at 0.007, all weights",
    "subspace": "`trainable: subspace`, after one backward pass",
    BACKPROP: "`adamw`, with a backward pass for each",
}

RATE_FACTOR = 2.5
MOST_RATES = 6

MEZO_MARKS = (1 / 10, 1 / 4, 1 / 2, 3 / 4)
SPSA_MARKS = (1 / 20, 1 / 10, 1 / 5, 2 / 5, 7 / 10)
BACKPROP_MARKS = (1 / 200, 1 / 100, 1 / 50, 1 / 20)
"""Shares of the budget after which runs are evaluated, besides at their start and end."""

BACKPROP_SHARE = 1 / 10
"""The share of the budget that `adamw` gets."""

GOAL = 1 / 5
SIZE = sized(1.0, 0.05)


@dataclass(frozen=True)
class Comparison:
    """The runs of one task."""

    task: str
    setting: Setting
    data: Path
    folder: Path
    model: str = MODEL

    def configure(self, *keys: Sequence[str]) -> RunConfig:
        """Return the task's run with more keys. A trainer sets `max_steps` by its budget."""
        files = (self.data / self.task).resolve()
        own = [f"model={self.model}", f"task.train={files / 'train.jsonl'}", f"task.eval={files / 'validation.jsonl'}"]
        own += [f"max_eval_samples={self.setting.held_out}", "max_steps=1", *self.setting.keys]
        return load(SUPPORT / "learning.yaml", [*own, *(key for more in keys for key in more)])

    def path(self, name: str) -> Path:
        """Return the file of a run's curve."""
        return self.folder / f"{self.task}-{self.setting.budget}-{name}.json"

    def mezo(self, train: bool = True) -> dict[float, Curve]:
        """Return MeZO's curve at each rate. Without `train`, the result is empty unless all of them exist."""
        curves: dict[float, Curve] = {}
        powers = [0, 1, -1]
        for power in powers:  # the list grows while the best rate is at one of its ends
            rate = float(f"{self.setting.rate * RATE_FACTOR**power:.2g}")
            path = self.path(f"mezo-{rate:.1e}")
            if not train and not path.exists():
                return {}
            config = self.configure(["method=mezo", f"learning_rate={rate}"])
            start = partial(MezoTrainer, config, self.setting.budget, rate)
            first = next((curve.points[0] for curve in curves.values()), None)
            curves[rate] = curve_of(path, start, Schedule(self._marks(MEZO_MARKS), first=first))
            if len(curves) == len(powers) < MOST_RATES and not is_bracketed(curves):
                powers.append(min(powers) - 1 if best_rate(curves) == min(curves) else max(powers) + 1)
        return dict(sorted(curves.items()))

    def zoray(self, trainer: str) -> Curve:
        """Return the curve of one of `TRAINERS`. It has the whole budget while MeZO's loss is not known."""
        budget = self.setting.budget
        baseline = self.mezo(train=False)
        target = baseline[best_rate(baseline)].best.loss if baseline else -math.inf

        def ends(point: Point) -> bool:
            return point.loss <= target and point.passes >= GOAL * budget

        share, marks = (BACKPROP_SHARE, BACKPROP_MARKS) if trainer == BACKPROP else (1, SPSA_MARKS)
        start = partial(ZorayTrainer, partial(self.configure, TRAINERS[trainer]), round(share * budget))
        return curve_of(self.path(trainer), start, Schedule(self._marks(marks), ends))

    def is_complete(self, trainers: Sequence[str]) -> bool:
        """Return whether MeZO and these trainers have all their curves."""
        return bool(self.mezo(train=False)) and all(self.path(trainer).exists() for trainer in trainers)

    def _marks(self, shares: Sequence[float]) -> list[int]:
        return [round(share * self.setting.budget) for share in shares]


def best_rate(curves: dict[float, Curve]) -> float:
    """Return the rate with the lowest loss. If none has learned, it is the lowest rate."""
    return min(curves, key=lambda rate: (curves[rate].best.loss, rate))


def is_bracketed(curves: dict[float, Curve]) -> bool:
    """Return whether both a lower and a higher rate than the best were tried."""
    return min(curves) < best_rate(curves) < max(curves)


def share_of_passes(curve: Curve, baseline: Curve) -> float:
    """Return a run's passes to the baseline's lowest loss, over the baseline's. It is infinite if it never gets there.

    It is NaN if the baseline has learned nothing, because there is no loss to reach then.

    Raises:
        SystemExit: The runs differ at step 0, so they do not measure the same loss.
    """
    ours = curve.points[0].loss
    theirs = baseline.points[0].loss
    if not math.isclose(ours, theirs, rel_tol=1e-3):
        raise SystemExit(
            f"The losses at step 0 differ: {ours} at commit {curve.origin['commit']}, "
            f"{theirs} at {baseline.origin['commit']}."
        )
    if not baseline.best.passes:
        return math.nan
    passes = curve.passes_to(baseline.best.loss)
    return math.inf if passes is None else passes / baseline.best.passes


def figures(comparison: Comparison, trainers: Sequence[str]) -> Iterator[Figure]:
    """Yield the best evaluation of MeZO, and that of each trainer with its share of MeZO's passes."""
    curves = comparison.mezo()
    rate = best_rate(curves)
    baseline = curves[rate]
    passes, loss, accuracy = baseline.best
    yield Figure(
        f"{comparison.task}-mezo",
        baseline.origin,
        passes=passes,
        loss=loss,
        accuracy=accuracy,
        before=baseline.points[0].loss,
        rate=rate,
        is_bracketed=is_bracketed(curves),
    )
    for trainer in trainers:
        curve = comparison.zoray(trainer)
        share = share_of_passes(curve, baseline)
        no_share = "never" if math.isinf(share) else "MeZO has not learned"
        passes, loss, accuracy = curve.best
        yield Figure(
            f"{comparison.task}-{trainer}",
            curve.origin,
            share=share if math.isfinite(share) else no_share,
            passes=passes,
            loss=loss,
            accuracy=accuracy,
            weights=curve.weights,
        )


def draw(comparisons: Sequence[Comparison], trainers: Sequence[str], path: Path) -> None:
    """Draw the held-out loss over the forward passes, in a panel for each task."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    figure, (axes,) = plt.subplots(1, len(comparisons), figsize=(10, 3.8), layout="constrained", squeeze=False)
    for axis, comparison in zip(axes, comparisons, strict=True):
        rates = comparison.mezo()
        baseline = rates[best_rate(rates)]
        curves = {"MeZO at its best rate": baseline} | {TITLES[name]: comparison.zoray(name) for name in trainers}
        for title, curve in curves.items():
            passes, losses, _ = zip(*curve.points, strict=True)
            style = "--" if title == TITLES[BACKPROP] else "-"
            color = "black" if curve is baseline else None
            axis.plot(passes, losses, style, color=color, marker="o", markersize=3, label=title.replace("`", ""))
        first = baseline.points[0].loss
        lowest = min(curve.best.loss for curve in curves.values())
        axis.axhline(baseline.best.loss, color="#666666", linewidth=0.8, linestyle=":")
        axis.set_ylim(lowest - 0.05 * (first - lowest), first + 0.15 * (first - lowest))
        axis.set_title(comparison.task)
        axis.set_xlabel("forward passes of an example")
        axis.spines[["top", "right"]].set_visible(False)
    axes[0].set_ylabel("held-out loss")
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    """Make the runs that are missing, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=list(TASKS), help="the tasks to train")
    parser.add_argument("--trainers", nargs="*", choices=[MEZO, *TRAINERS], default=[MEZO, *TRAINERS])
    parser.add_argument("--without", nargs="*", choices=TRAINERS, default=[], help="leave these out of the report too")
    parser.add_argument("--size", type=float, default=SIZE, help="factor of budgets and held-out rows, for a trial")
    parser.add_argument("--model", default=MODEL, help="another model, for a trial in another FOLDER")
    args = parser.parse_args()
    comparisons = {}
    for task, setting in TASKS.items():
        scaled = replace(
            setting, budget=round(args.size * setting.budget), held_out=round(args.size * setting.held_out)
        )
        comparisons[task] = Comparison(task, scaled, args.data, args.folder, args.model)
    reported = [trainer for trainer in TRAINERS if trainer not in args.without]
    for task in args.tasks:
        if MEZO in args.trainers:
            comparisons[task].mezo()
        for trainer in (trainer for trainer in args.trainers if trainer in reported):
            comparisons[task].zoray(trainer)
    complete = [comparison for comparison in comparisons.values() if comparison.is_complete(reported)]
    if len(complete) < len(TASKS):
        print("RESULTS.md is written once every task has the curves of all trainers.")
        return
    is_trial = args.size != SIZE or args.model != MODEL
    record(__file__, (figure for comparison in complete for figure in figures(comparison, reported)), is_trial=is_trial)
    if not is_trial:
        draw(complete, reported, ROOT / "docs" / "zeroth-order.svg")


if __name__ == "__main__":
    main()
