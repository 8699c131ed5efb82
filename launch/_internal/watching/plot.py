"""`zoray plot`: one PNG of loss, evaluation, gradient size and step time."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from launch._internal.stored.code import outline
from launch._internal.terminal.console import plain_console
from zoray._core.evaluation import comparable_rows
from zoray._core.rollouts.statistics import OF_FUNCTION, by_function
from zoray._core.run.folder import RunFolder
from zoray._core.system.files import local_or
from zoray.errors import ConfigError, RunError

_PHASE_COLORS = {"probe": "#4c78a8", "commit": "#e45756", "wait": "#bbbbbb"}


def plot(run: str, to: Path | None, output_dir: str) -> None:
    """Draw a run's metrics."""
    folder = RunFolder.find(run, output_dir)
    steps = list(folder.rows("steps"))
    evaluations = comparable_rows(folder.rows("evaluations"))
    if not steps:
        raise RunError(f"{folder.name} has no step to draw yet.", where=folder.address)
    try:
        import matplotlib

        matplotlib.use("Agg")
        import matplotlib.pyplot as plt
    except ImportError as error:
        raise ConfigError("Drawing needs matplotlib.", advice="pip install matplotlib") from error
    figure, axes = plt.subplots(2, 2, figsize=(11, 7), layout="constrained")
    for axis in axes.flat:
        axis.set_xlabel("step")
        axis.grid(alpha=0.3)
    metric = outline(folder).metric
    for row in (*steps, *evaluations):
        row["loss"] = metric.value(row["loss"])
    _draw_curve(axes[0, 0], steps, "loss", f"training {metric.name}", "#4c78a8")
    _draw_functions(axes[0, 0], steps)
    _draw_evaluations(axes[0, 1], evaluations, metric.name)
    _draw_curve(axes[1, 0], steps, "gradient_rms", "projected gradient, root mean square", "#b279a2")
    if "epsilon" in steps[-1]:  # a private run has no times
        _draw_epsilon(axes[1, 1], steps)
    else:
        _draw_time(axes[1, 1], steps)
    _draw_batch(axes[1, 1], steps)
    figure.suptitle(f"{folder.name}: {steps[-1]['step'] + 1} steps", fontweight="bold")
    path = to or Path(local_or(folder.store.locate("plot.png"), f"{folder.name}.png"))
    try:
        figure.savefig(path, dpi=120, format="png")
    except OSError as error:
        raise RunError(f"The picture cannot be written: {error}.", where=str(path)) from error
    finally:
        plt.close(figure)
    plain_console().print(str(path))


def smooth(values: list[float], share: float = 0.02) -> list[float]:
    """Return the exponential moving average over about `share` of the values; NaNs are skipped."""
    rate = 1 / max(1.0, share * len(values))
    average = math.nan
    averages = []
    for value in values:
        if not math.isnan(value):
            average = value if math.isnan(average) else average + rate * (value - average)
        averages.append(average)
    return averages


def _draw_curve(axis: Any, rows: list[dict[str, Any]], key: str, title: str, color: str) -> None:
    """Draw a noisy quantity of each step, and its moving average."""
    x = [row["step"] for row in rows]
    y = [row[key] for row in rows]
    # One point has no line.
    axis.plot(x, y, color=color, alpha=0.3, linewidth=1, marker="o" if len(rows) == 1 else None)
    axis.plot(x, smooth(y), color=color, linewidth=2)
    axis.set(title=title)


def _draw_functions(axis: Any, rows: list[dict[str, Any]]) -> None:
    """Draw a curve for each reward function, if there are several."""
    names = sorted({name for row in rows for name in by_function(row)})
    if len(names) > 1:
        for number, name in enumerate(names, 1):
            means = smooth([row.get(OF_FUNCTION + name, math.nan) for row in rows])
            axis.plot([row["step"] for row in rows], means, color=f"C{number}", linewidth=1, label=name)
        axis.legend(fontsize=8)


def _draw_evaluations(axis: Any, rows: list[dict[str, Any]], metric: str) -> None:
    axis.set(title=f"held-out {metric} ± standard error")
    if not rows:
        axis.text(0.5, 0.5, "no held-out data", ha="center", va="center", transform=axis.transAxes)
        return
    x = [row["step"] for row in rows]
    y = [row["loss"] for row in rows]
    axis.plot(x, y, color="#54a24b", marker="o", markersize=4)
    low = [row["loss"] - row["standard_error"] for row in rows]
    high = [row["loss"] + row["standard_error"] for row in rows]
    axis.fill_between(x, low, high, color="#54a24b", alpha=0.25, linewidth=0)
    if any(row["correct"] for row in rows):
        twin = axis.twinx()
        share = [100 * row["correct"] / row["count"] for row in rows]
        twin.plot(x, share, color="#f58518", linestyle="--", marker="s", markersize=3)
        twin.set_ylabel("accuracy, % (dashed)", color="#f58518")
        twin.tick_params(axis="y", colors="#f58518")


def _draw_batch(axis: Any, rows: list[dict[str, Any]]) -> None:
    """Draw the batch, if it has changed. It explains a jump in the steps' time and in the noise of the other curves."""
    sizes = {row["step"]: row["batch_size"] for row in rows if "batch_size" in row}
    if len(set(sizes.values())) > 1:
        twin = axis.twinx()
        twin.step(list(sizes), list(sizes.values()), where="post", color="#f58518", linestyle="--")
        twin.set_ylim(0, 1.3 * max(sizes.values()))
        twin.set_ylabel("examples per step (dashed)", color="#f58518")
        twin.tick_params(axis="y", colors="#f58518")


def _draw_epsilon(axis: Any, rows: list[dict[str, Any]]) -> None:
    x = [row["step"] for row in rows]
    axis.plot(x, [row["epsilon"] for row in rows], color="#4c78a8", marker="o" if len(rows) == 1 else None)
    axis.set(title="epsilon spent", ylim=(0, None))


def _draw_time(axis: Any, rows: list[dict[str, Any]]) -> None:
    x = [row["step"] for row in rows]
    parts = [[row[f"{phase}_seconds"] for row in rows] for phase in _PHASE_COLORS]
    if len(rows) == 1:
        # A stack over one point has no area.
        x = [x[0] - 0.5, x[0] + 0.5]
        parts = [part * 2 for part in parts]
    axis.stackplot(x, *parts, labels=list(_PHASE_COLORS), colors=list(_PHASE_COLORS.values()))
    typical = sorted(row["seconds"] for row in rows)[int(0.98 * (len(rows) - 1))]
    waiting = f"; replicas wait {rows[-1]['waiting']:.0%} of recent steps" if "waiting" in rows[-1] else ""
    axis.set(title=f"seconds per step{waiting}", ylim=(0, 1.3 * typical or 1))
    axis.legend(loc="upper right", fontsize=8)
