"""The picture of a run that is scaled and disturbed, in the README."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any


def speeds(steps: list[dict[str, Any]]) -> list[float]:
    """Return the examples a second of each step but the first, from commit to commit. So every pause counts."""
    return [row["batch_size"] / (row["time"] - before["time"]) for before, row in pairwise(steps)]


def draw(steps: list[dict[str, Any]], events: list[tuple[float, str]], path: Path, caption: str = "") -> None:
    """Draw the examples a second and the number of replicas over time, with a line for each (time, event)."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    start = steps[0]["time"]
    times = [row["time"] - start for row in steps]
    figure, (top, bottom) = plt.subplots(
        2, 1, figsize=(9, 4.2), sharex=True, layout="constrained", height_ratios=(3, 2)
    )
    curves = (
        (top, "examples a second", speeds(steps), "#4c78a8"),
        (bottom, "replicas", [row["replicas"] for row in steps[1:]], "#54a24b"),
    )
    for axis, label, values, color in curves:
        axis.stairs(values, times, color=color, alpha=0.15, fill=True)
        axis.stairs(values, times, color=color, linewidth=1.5, baseline=None)
        axis.set_ylabel(label)
        axis.set_ylim(0, 1.15 * max(values))
        axis.spines[["top", "right"]].set_visible(False)
    bottom.yaxis.get_major_locator().set_params(integer=True, nbins=5)
    bottom.set_xlim(0, times[-1])
    bottom.set_xlabel("seconds")
    for moment, event in events:
        color = "#e45756" if event.startswith("kill") else "#666666"
        for axis in (top, bottom):
            axis.axvline(moment - start, color=color, linewidth=0.8, linestyle="--")
        label = event.replace(" ", "\n", 1)
        top.text(moment - start, 1.01, label, transform=top.get_xaxis_transform(), fontsize=8, color=color, ha="center")
    figure.supxlabel(caption, fontsize=8, color="#666666")
    figure.savefig(path, metadata={"Date": None})
