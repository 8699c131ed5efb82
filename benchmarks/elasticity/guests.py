"""What guests cost. Each machine is in namespaces of its own, and reaches only SeaweedFS.

    python -m benchmarks.elasticity.guests step    # a lead and two guests beside one Ray; then the lead is killed
    python -m benchmarks.elasticity.guests delay   # a lead and two guests in steps of 2 s, with `delay: 1` and without

Every request takes 100 ms, half on its way there and half back. A pass sleeps, and sends 150 kB, as `adamw` does for
SmolLM2-135M. All machines and the store share this machine's cores.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, compared, record
from tests.support.bucket import seaweed
from tests.support.bucket.machine import Machine
from tests.support.bucket.proxy import Reply, Request
from zoray.run.folder import RunFolder

RUNS = f"s3://{seaweed.BUCKET}/guests"
PASS_SECONDS = sized(5.0, 1.0)
MEASURED_STEPS = sized(10, 2)
WARM_STEPS = sized(5, 1)
SHORT_PASS_SECONDS = sized(2.0, 0.5)

SLEEPING_LOSS = """
import os
import time
from zoray.step.gradients.losses import Likelihood

class Sleeping(Likelihood):
    def compute(self, forward, batch):
        time.sleep(float(os.environ.get("PASS_SECONDS", 0)))
        return super().compute(forward, batch)
"""


def delayed(request: Request) -> Reply:
    """Let a request take 100 ms."""
    due = time.monotonic() + 0.1
    time.sleep(0.05)
    reply = request.forward()
    time.sleep(max(0.0, due - time.monotonic()))
    return reply


class World(ExitStack):
    """The machines of one run, which end with the block."""

    def __init__(self, store: int, work: Path, name: str, passes: int, pass_seconds: float = PASS_SECONDS) -> None:
        super().__init__()
        self.address = f"{RUNS}/{name}"
        self._store = store
        self._work = work
        self._environment = {"PASS_SECONDS": str(pass_seconds)}
        (work / "sleeping.py").write_text(SLEEPING_LOSS)
        self.keys = [*small_run(work), "optimizer=adamw", "per_pass_batch_size=1", f"batch_size={passes}"]
        self.keys += ["trainable={lora: {r: 72, target_modules: all-linear}}", "loss=sleeping:Sleeping"]
        self.keys += [f"task.functions_dir={work}", "max_steps=100000", "delay=0", "lr_scheduler_type=constant"]
        self.keys += ["threads_per_replica=1", "learning_rate=0.001", f"output_dir={RUNS}", f"run_name={name}"]

    def lead(self, *keys: str) -> Machine:
        """Start the machine of `zoray train`."""
        return self._machine("first", ["train", "--or-resume", *self.keys, "replicas=1", *keys])

    def guest(self, name: str) -> Machine:
        """Start a machine of `zoray join`."""
        return self._machine(name, ["join", self.address, "--trust"])

    def rows(self) -> list[dict[str, Any]]:
        """Return the table of steps."""
        return list(RunFolder(self.address).rows("steps"))

    def steady_steps(self, replicas: int, steps: int = MEASURED_STEPS) -> list[dict[str, Any]]:
        """Wait until all replicas have worked for some steps, and return the rows of the following ones."""
        while True:
            time.sleep(2.0)
            rows = [row for row in self.rows() if row["replicas"] == replicas]
            if len(rows) > WARM_STEPS + steps:
                return rows[WARM_STEPS : WARM_STEPS + steps + 1]

    def last_commit(self) -> tuple[int, bytes]:
        """Return the number of commits, and the last one's hash."""
        store = RunFolder(self.address).store
        if not store.has_ledger():
            return 0, b""
        with store.open_ledger(quick=True) as ledger:
            return ledger.next_step, ledger.head

    def _machine(self, name: str, words: list[str]) -> Machine:
        machine = Machine(name, words, self._store, self._work, rule=delayed, environment=self._environment)
        return self.enter_context(machine)


def step_times(rows: list[dict[str, Any]]) -> list[float]:
    """Return the seconds from each commit to the next."""
    times = [later["time"] - earlier["time"] for earlier, later in pairwise(rows)]
    print(" ".join(f"{seconds:.2f}" for seconds in times), flush=True)
    return times


def mean_steps(key: str, times: list[float], baseline: list[float]) -> Figure:
    """Return the figure of two mean times of a step, with their standard errors."""
    errors = [statistics.stdev(side) / len(side) ** 0.5 for side in (times, baseline)]
    return Figure(key, **compared(statistics.mean(times), statistics.mean(baseline)), errors=errors)


def step(store: int, work: Path, options: argparse.Namespace) -> list[Figure]:
    """Compare a lead and two guests with three replicas in one Ray. Then kill the lead's machine."""
    with World(store, work, "one-ray", passes=3) as world:
        world.lead("replicas=3")
        baseline = step_times(world.steady_steps(3))
    with World(store, work, "joined", passes=3) as world:
        lead = world.lead()
        guests = [world.guest("desk"), world.guest("cloud")]
        asked: list[float] = []
        guests[0].proxy.rule = lambda request: asked.append(time.time()) or delayed(request)
        rows = world.steady_steps(3)
        requests = sum(rows[0]["time"] <= at < rows[-1]["time"] for at in asked) / MEASURED_STEPS
        before = world.last_commit()
        while (committed := world.last_commit()) == before:  # just after a commit, the lock is freshest
            time.sleep(0.2)
        time.sleep(0.5)
        lead.kill()
        killed = time.monotonic()
        while world.last_commit() == committed:
            time.sleep(0.5)
        pause = time.monotonic() - killed
        again = sum(guest.output.count("has loaded the model") - 1 for guest in guests)
    return [
        mean_steps("step", step_times(rows), baseline),
        Figure("requests", per_step=requests),
        Figure("lead-killed", seconds=pause, models_reloaded=again),
    ]


def short_steps(store: int, work: Path, delay: int, steps: int) -> Figure:
    """Return the time of a step beside that of its passes, and a guest's requests for a step."""
    with World(store, work, f"delay-{delay}", passes=3, pass_seconds=SHORT_PASS_SECONDS) as world:
        world.lead(f"delay={delay}")
        guests = [world.guest("desk"), world.guest("cloud")]
        asked: list[float] = []
        guests[0].proxy.rule = lambda request: asked.append(time.time()) or delayed(request)
        rows = world.steady_steps(3, steps)
    times = step_times(rows)
    mean = statistics.mean(times)
    passes = statistics.mean(row["probe_seconds"] for row in rows[1:])  # of a replica, as in the goodput
    requests = sum(rows[0]["time"] <= at < rows[-1]["time"] for at in asked) / steps
    # The mean includes the checks of slopes, each of which adds a pass and a round trip to its step.
    return Figure(f"delay-{delay}", **compared(mean, passes), median=statistics.median(times), requests=requests)


def delay(store: int, work: Path, options: argparse.Namespace) -> list[Figure]:
    """Compare the steps of a lead and two guests with their passes, of which each has one."""
    return [short_steps(store, work, steps_late, options.steps) for steps_late in (1, 0)]


def main() -> None:
    """Measure the parts that are named, and record their figures."""
    parts = {"step": step, "delay": delay}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=list(parts))
    parser.add_argument("--steps", type=int, default=100, help="steps that `delay` measures of each run")
    options = parser.parse_args()
    with seaweed.server() as port, tempfile.TemporaryDirectory() as work:
        os.environ.update(seaweed.environment(port), ZORAY_CACHE=f"{work}/cache")
        for name in options.parts:
            record(__file__, parts[name](port, Path(work), options))


if __name__ == "__main__":
    main()
