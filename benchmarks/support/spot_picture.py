"""Draw docs/spot.svg from the recorded figures of benchmarks.elasticity.spot.

python -m benchmarks.support.spot_picture
"""

from __future__ import annotations

from benchmarks.support.common import ROOT
from benchmarks.support.results import stored_figures
from benchmarks.support.spot_work import PASS_SECONDS

INTERVAL = 15.0
"""Seconds over which the curves are averaged."""

_TRAINERS = {
    "zoray-delayed": ("Zoray with a fixed batch and delay: 1", "#4c78a8"),
    "zoray-fixed": ("Zoray with a fixed batch and no delay", "#b279a2"),
    "torchft": ("torchft", "#54a24b"),
}


def draw() -> None:
    """Draw each trainer's committed examples over the machines that it had, as far as it has been measured."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    stored = stored_figures()
    measured = {name: stored[f"spot/hour-{name}"]["values"] for name in _TRAINERS if f"spot/hour-{name}" in stored}
    figure, axes = plt.subplots(len(_TRAINERS), 1, figsize=(9, 4.8), sharex=True, sharey=True, layout="constrained")
    per_machine = 60 / PASS_SECONDS
    for axis, (name, values) in zip(axes, measured.items(), strict=False):
        label, color = _TRAINERS[name]
        minutes = [number * INTERVAL / 60 for number in range(len(values["machines"]) + 1)]
        axis.stairs([per_machine * count for count in values["machines"]], minutes, fill=True, color="#dddddd")
        examples = [count * 60 / INTERVAL for count in values["examples"]]
        axis.stairs(examples, minutes, color=color, linewidth=1.4, baseline=None)
        axis.set_title(f"{label}: {values['used']:.0%} of machine time in committed work", loc="left", fontsize=10)
        axis.set_xlim(0, minutes[-1])
        axis.spines["top"].set_visible(False)
        machines = axis.secondary_yaxis("right", (lambda rate: rate / per_machine, lambda count: count * per_machine))
        machines.set_yticks([0, 2, 4, 6])
        machines.set_ylabel("machines (gray)", fontsize=8, color="#666666")
    axes[-1].set_xlabel("minutes of a trace of EC2's spot machines; compute time is simulated")
    figure.supylabel("committed examples a minute (line)", fontsize=10)
    figure.savefig(ROOT / "docs" / "spot.svg", metadata={"Date": None})


if __name__ == "__main__":
    draw()
