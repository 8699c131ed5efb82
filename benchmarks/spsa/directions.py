"""Steps to one eval loss, by the directions in a step: python -m benchmarks.spsa.directions DATA.

All runs train `calibrated` on the first 480 rows of TREC in bfloat16, with one seed and one calibration. The learning
rate is constant, and in proportion to the directions. A size that never has the loss gets half of that rate.
A run is evaluated after every 64 directions, or each step, and ends when it has the loss. A lower one would leave out
the runs of 8 directions, whose noise keeps them near it.

The critical size is N in the fit steps = S (1 + N / directions) (McCandlish et al. 2018). The grown runs have the sizes
that `zoray scale RUN 8 --grow` gives from step 1 on, and the rate that Zoray chooses. It draws docs/directions.svg.
"""

from __future__ import annotations

import argparse
import math
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.spsa.calibrated import on_first_rows
from benchmarks.support.common import ROOT, sized
from benchmarks.support.figures import Figure, compared, record
from tests.support.local_run import LocalRun
from zoray.schema import RunConfig
from zoray.step.pacing.pace import Pacing

SIZES = (8, 32, 128, 512)
GROWN_FROM = (8, 32)
REPLICAS = 8

LOSS = sized(1.0, 100.0)
RATE_PER_DIRECTION = 3.5e-4
DIRECTIONS_PER_EVALUATION = 64
MOST_DIRECTIONS = 2048
DIVERGED = 1.1
"""Multiple of the first loss at which a run is given up. A step of 8 directions can raise the loss a little."""


class Runs:
    """Runs that share their calibration, and their loss at step 0."""

    def __init__(self, configure: Callable[..., RunConfig]) -> None:
        # The runs end long before `max_steps`, and runs of their real length have no delay.
        keys = ["dtype=bfloat16", "lr_scheduler_type=constant", "max_steps=1000", "delay=0"]
        self._configure = partial(configure, *keys)
        first = LocalRun(self._configure())
        self._file = first.trainable_file
        self._first_loss = first.evaluate().loss

    def steps(self, size: int, rate_factor: float = 1.0, replicas: int = 1) -> float:
        """Return the steps until `LOSS`, or infinity."""
        rate = f"learning_rate={RATE_PER_DIRECTION * size * rate_factor}"
        pacing = replace(Pacing.of(self._configure(rate, f"directions={size}")), grow="replicas", max_batch_size=10**6)
        grown = pacing.stride(1, None, workers=replicas).extent.size
        run = LocalRun(self._configure(rate, f"directions={{0: {size}, 1: {grown}}}"), trainable_file=self._file)
        interval = max(1, DIRECTIONS_PER_EVALUATION // grown)
        for step, _ in zip(range(1, MOST_DIRECTIONS // grown + 1), run.steps(), strict=False):
            if step % interval:
                continue
            loss = run.evaluate().loss
            print(f"{size} directions, then {grown}, {rate}: loss {loss:.3f} after {step} steps", flush=True)
            if loss <= LOSS:
                return step
            if not loss < DIVERGED * self._first_loss:
                break
        return math.inf


def critical_size(steps: dict[int, float]) -> float:
    """Return the directions at which a run takes twice its fewest steps, by least squares of relative errors."""
    sizes, counts = np.array([entry for entry in steps.items() if math.isfinite(entry[1])]).T
    slope, fewest = np.polyfit(1 / sizes, counts, 1, w=1 / counts)
    return float(slope / fewest)


def draw(steps: dict[int, float], path: Path) -> None:
    """Draw the steps over the directions, beside perfect scaling."""
    from matplotlib.figure import Figure as Picture

    picture = Picture(figsize=(5, 3.2), layout="constrained")
    axis = picture.subplots()
    axis.loglog(SIZES, [steps[size] for size in SIZES], marker="o", label="measured")
    axis.loglog(SIZES, [steps[SIZES[0]] * SIZES[0] / size for size in SIZES], ":", color="gray", label="in proportion")
    axis.set(xlabel="directions in a step", ylabel=f"steps to an eval loss of {LOSS}")
    axis.set_xticks(SIZES, map(str, SIZES))
    axis.minorticks_off()
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(frameon=False)
    picture.savefig(path, metadata={"Date": None})


def main() -> None:
    """Make all runs, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    with tempfile.TemporaryDirectory() as temporary:
        runs = Runs(partial(on_first_rows, parser.parse_args().data, Path(temporary), "trec", 480))
        steps = {size: runs.steps(size) for size in SIZES}
        halved = [size for size in SIZES if math.isinf(steps[size])]
        steps |= {size: runs.steps(size, rate_factor=0.5) for size in halved}
        figures = [Figure("steps", steps=list(steps.values()), loss=LOSS, critical=critical_size(steps), halved=halved)]
        for size in GROWN_FROM:
            figures.append(Figure(f"grown-{size}", **compared(runs.steps(size, replicas=REPLICAS), steps[size])))
    record(__file__, figures)
    draw(steps, ROOT / "docs" / "directions.svg")


if __name__ == "__main__":
    main()
