"""The picture of a disturbed run in the README."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def draw(steps: list[dict[str, Any]], events: list[tuple[float, str]], path: Path) -> None:
    """The loss and the number of replicas over time, with a line for each (time, event)."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    start = steps[0]["time"]
    times = [row["time"] - start for row in steps]
    figure, (top, bottom) = plt.subplots(
        2, 1, figsize=(9, 4.2), sharex=True, layout="constrained", height_ratios=(3, 2)
    )
    top.plot(times, [row["loss"] for row in steps], color="#4c78a8", linewidth=1)
    top.set_ylabel("training loss")
    bottom.step(times, [row["replicas"] for row in steps], where="post", color="#54a24b")
    bottom.set_ylabel("replicas")
    bottom.set_ylim(0, 4)
    bottom.set_xlabel("seconds")
    for moment, event in events:
        color = "#e45756" if event.startswith(("kill", "freeze")) else "#999999"
        for axis in (top, bottom):
            axis.axvline(moment - start, color=color, linewidth=0.8, linestyle="--")
        bottom.text(moment - start + 1, 2.4, event.replace(" ", "\n"), fontsize=7, color=color)
    for axis in (top, bottom):
        axis.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, format="svg", metadata={"Date": None})
