"""`zoray plot`: the curves of one run or of several, as a PNG or as a page in one file."""

from __future__ import annotations

import io
import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rich.table import Column, Table

from actors.metrics.page.data import encode
from actors.metrics.page.site import document
from actors.metrics.record import RecordReader, Row, RunRecord
from launch.stored.code import outline
from launch.stored.result_files import PICTURE_PIXELS, require_replaceable
from launch.stored.summary import stored_status
from launch.terminal.console import plain_console
from launch.watching.comparison import differences, flat_keys
from launch.watching.pages import labels, page_data
from zoray.errors import ConfigError, RunError, shorten
from zoray.plurals import in_steps
from zoray.run.folder import RunFolder
from zoray.step.rollouts.statistics import OF_FUNCTION, by_function
from zoray.system.files import create_file, local_or

_DPI = 120
_PHASE_COLORS = {"probe": "#4c78a8", "commit": "#e45756", "wait": "#bbbbbb"}


def plot(run: str, to: Path | None, output_dir: str, others: Sequence[str] = ()) -> None:
    """Draw a run's metrics. With `others`, lay theirs over them, and print the keys in which the runs differ."""
    folders = [RunFolder.find(name, output_dir) for name in (run, *others)]
    first = folders[0]
    path = to or Path("plot.png" if others else local_or(first.store.locate("plot.png"), f"{first.name}.png"))
    require_replaceable(path, "--to")
    differing = differences([flat_keys(folder) for folder in folders])
    if path.suffix.lower() in (".html", ".htm"):
        content = document(encode(page_data([RecordReader(folder) for folder in folders]))).encode()
    else:
        content = _picture(folders, [key for key, *_ in differing])
    try:
        with create_file(path) as file:  # a page has completions
            file.write(content)
    except OSError as error:
        raise RunError(f"The plot cannot be written: {error}.", where=str(path)) from error
    console = plain_console()
    if others:
        table = Table(*(Column(name, overflow="fold") for name in ("key", *labels(folders))), box=None, pad_edge=False)
        for row in differing:
            table.add_row(*row)
        console.print(table if differing else "the runs have the same configuration")
    console.print(str(path))


def _picture(folders: Sequence[RunFolder], differing: list[str]) -> bytes:
    records = {label: _record(folder) for label, folder in zip(labels(folders), folders, strict=True)}
    try:
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    except ImportError as error:
        advice = "run `pip install matplotlib`, or write a page with --to FILE.html"
        raise ConfigError("A PNG needs matplotlib.", advice=advice) from error
    with rc_context({"text.parse_math": False}):  # a name may have dollar signs
        figure = Figure(figsize=(PICTURE_PIXELS[0] / _DPI, PICTURE_PIXELS[1] / _DPI), layout="constrained")
        axes = figure.subplots(2, 2)
        for axis in axes.flat:
            axis.set_xlabel("step")
            axis.grid(alpha=0.3)
        if len(records) == 1:
            (record,) = records.values()
            _draw_run(axes, record)
            title = f"{record.status.run}: {in_steps(record.steps[-1]['step'] + 1)}"
        else:
            _draw_runs(axes, records)
            title = f"the runs differ in {shorten(differing) or 'no key'}"
        figure.suptitle(title, fontweight="bold", wrap=True)
        content = io.BytesIO()
        figure.savefig(content, dpi=_DPI, format="png")
    return content.getvalue()


def _record(folder: RunFolder) -> RunRecord:
    """Return a run's record with all rows, in which `loss` is the value of its metric."""
    metric = outline(folder).metric
    record = RecordReader(folder, limit=sys.maxsize).read(stored_status(folder))
    if not record.steps:
        raise RunError(f"{folder.name} has no step to draw yet.", where=folder.address)
    for row in (*record.steps, *record.evaluations):
        row["loss"] = metric.value(row["loss"])
    return record


def _draw_run(axes: Any, record: RunRecord) -> None:
    steps = record.steps
    metric = record.status.progress.metric
    _draw_curve(axes[0, 0], steps, "loss", f"training {metric.name}", "#4c78a8")
    _draw_functions(axes[0, 0], steps)
    _draw_evaluations(axes[0, 1], record.evaluations, metric.name)
    _draw_curve(axes[1, 0], steps, "gradient_rms", "projected gradient, root mean square", "#b279a2")
    if "epsilon" in steps[-1]:  # a private run has no times
        _draw_epsilon(axes[1, 1], steps)
    else:
        _draw_time(axes[1, 1], steps)
    _draw_batch(axes[1, 1], steps)


def _draw_runs(axes: Any, records: dict[str, RunRecord]) -> None:
    metric = " or ".join(dict.fromkeys(record.status.progress.metric.name for record in records.values()))
    for number, record in enumerate(records.values()):
        color = f"C{number}"
        _draw_curve(axes[0, 0], record.steps, "loss", f"training {metric}", color)
        _draw_curve(axes[1, 0], record.steps, "gradient_rms", "projected gradient, root mean square", color)
        _draw_curve(axes[1, 1], record.steps, "seconds", "seconds per step", color)
        x, y, error = ([row[key] for row in record.evaluations] for key in ("step", "loss", "standard_error"))
        axes[0, 1].errorbar(x, y, error, color=color, marker="o", markersize=4, elinewidth=1)
    axes[0, 1].set(title=f"held-out {metric} ± standard error")
    averages = axes[0, 0].lines[1::2]
    axes[0, 0].legend(averages, list(records), fontsize=9)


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


def _draw_curve(axis: Any, rows: list[Row], key: str, title: str, color: str) -> None:
    """Draw a noisy quantity of each step, and its moving average."""
    x = [row["step"] for row in rows]
    y = [row[key] for row in rows]
    # One point has no line.
    axis.plot(x, y, color=color, alpha=0.3, linewidth=1, marker="o" if len(rows) == 1 else None)
    axis.plot(x, smooth(y), color=color, linewidth=2)
    axis.set(title=title)


def _draw_functions(axis: Any, rows: list[Row]) -> None:
    """Draw a curve for each reward function, if there are several."""
    names = sorted({name for row in rows for name in by_function(row)})
    if len(names) > 1:
        for number, name in enumerate(names, 1):
            means = smooth([row.get(OF_FUNCTION + name, math.nan) for row in rows])
            axis.plot([row["step"] for row in rows], means, color=f"C{number}", linewidth=1, label=name)
        axis.legend(fontsize=8)


def _draw_evaluations(axis: Any, rows: list[Row], metric: str) -> None:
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
    if any(row.get("correct") for row in rows):
        twin = axis.twinx()
        share = [100 * row.get("correct", math.nan) / row["count"] for row in rows]
        twin.plot(x, share, color="#f58518", linestyle="--", marker="s", markersize=3)
        twin.set_ylabel("accuracy, % (dashed)", color="#f58518")
        twin.tick_params(axis="y", colors="#f58518")


def _draw_batch(axis: Any, rows: list[Row]) -> None:
    """Draw the batch, if it has changed. It explains a jump in the steps' time and in the noise of the other curves."""
    sizes = {row["step"]: row["batch_size"] for row in rows if "batch_size" in row}
    if len(set(sizes.values())) > 1:
        twin = axis.twinx()
        twin.step(list(sizes), list(sizes.values()), where="post", color="#f58518", linestyle="--")
        twin.set_ylim(0, 1.3 * max(sizes.values()))
        twin.set_ylabel("examples per step (dashed)", color="#f58518")
        twin.tick_params(axis="y", colors="#f58518")


def _draw_epsilon(axis: Any, rows: list[Row]) -> None:
    x = [row["step"] for row in rows]
    axis.plot(x, [row["epsilon"] for row in rows], color="#4c78a8", marker="o" if len(rows) == 1 else None)
    axis.set(title="epsilon spent", ylim=(0, None))


def _draw_time(axis: Any, rows: list[Row]) -> None:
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
