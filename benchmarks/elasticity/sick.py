"""What sick machines cost, and what checks find among like machines.

    python -m benchmarks.elasticity.sick [throughput] [bits]

`throughput` plays two hours in the simulation, with the real coordinator, `grow: replicas` and the default checks. A
pass takes 10 s, and a start 30 s. Five machines are healthy. Of three more, one hangs in each pass, one crashes each
minute, and one gives NaN, all from the start. There is no autoscaler. The baseline is the five healthy machines alone.
Each commit must be that of an undisturbed run with the same batch sizes.

`bits` lets two processes run the same 10,000 passes of SPSA in bfloat16, in opposite orders, and compares them as a
check does. Then it makes the slopes of one process 2 % larger.
"""

from __future__ import annotations

import multiprocessing
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

from actors.protocol.tolerance import Tolerance
from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, record
from tests.support.simulation.trace import healthy_and_sick
from zoray.step.records import PassResult

SPSA = ["method=curvature", "trainable=lora", "dtype=bfloat16"]
SPSA += ["directions=100", "directions_per_pass=1", "per_direction_batch_size=1"]
PLACES = [(step, part) for step in range(sized(100, 1)) for part in range(100)]


def throughput() -> Figure:
    """Compare the committed passes."""
    healthy, sick = healthy_and_sick(hours=sized(2, 0.1))
    return Figure("throughput", share=sum(sick.sizes) / sum(healthy.sizes), lost=sick.happened["replicas lost"])


def run_passes(places: list[tuple[int, int]]) -> dict[tuple[int, int], PassResult]:
    """Return the result of each (step, pass), at the weights of step 0."""
    from tests.support.local_run import LocalRun
    from zoray.run_file.load import load

    with tempfile.TemporaryDirectory() as folder:
        path, *data = small_run(Path(folder))
        run = LocalRun(load(path, [*data, *SPSA, "task.max_length=16"]))
        return {place: run.worker.run_pass(*place) for place in places}


def bits() -> Figure:
    """Count the false alarms, and the errors that each way of comparing finds."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as processes:
        ours, theirs = processes.map(run_passes, [PLACES, PLACES[::-1]])
    tolerance = Tolerance(bits=16)
    wrong = [(ours[place], replace(theirs[place], scale=1.02 * theirs[place].scale)) for place in PLACES]
    return Figure(
        "bits",
        passes=len(PLACES),
        alarms=sum(not tolerance.are_identical(ours[place], theirs[place]) for place in PLACES),
        found=sum(not tolerance.are_identical(*pair) for pair in wrong) / len(PLACES),
        found_by_tolerance=sum(not tolerance.agree(*pair) for pair in wrong) / len(PLACES),
    )


if __name__ == "__main__":
    cases = {"throughput": throughput, "bits": bits}
    record(__file__, (cases[name]() for name in sys.argv[1:] or cases))
