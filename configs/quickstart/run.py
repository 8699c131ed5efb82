"""`make quickstart-reward`: train on a reward, add a second replica meanwhile, and show what that has gained."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median

from launch.control import Run
from launch.runtime.gpus import local_gpus
from zoray import ZorayError
from zoray.system.cpus import physical_cores

ZORAY = Path(sys.executable).with_name("zoray")
CONFIG = Path(__file__).with_name("one-word.yaml")

OVERRIDES = ("per_pass_batch_size=4", "max_steps=36")
"""A step begins as one pass of four prompts, so `grow: replicas` doubles the batch for the second replica."""

STEPS_ALONE = 8
"""Steps before the second replica is asked for. The first ones are slow, until the completions have become short."""

COMPARED_STEPS = 4
"""Steps on each side of the join whose speed is compared."""

Row = Mapping[str, float]


def add_replica(name: str, training: subprocess.Popen[bytes]) -> None:
    """Do what `zoray scale NAME 2` does, once the first replica has made some steps alone."""
    while training.poll() is None:
        with suppress(ZorayError):  # the run is still starting
            run = Run(name)
            if len(list(run.folder.rows("steps"))) >= STEPS_ALONE:
                run.scale(2)
                return
        time.sleep(0.2)


def speed(steps: Sequence[Row]) -> float:
    """Return the prompts a second of a typical step. A replica's first step is slower than its others."""
    return median(step["batch_size"] / step["seconds"] for step in steps)


def describe_gain(steps: Sequence[Row]) -> str:
    """Describe what the second replica has changed, from the run's table of steps."""
    join = next((index for index, step in enumerate(steps) if step["passes"] > steps[0]["passes"]), None)
    if join is None:
        return "The run ended before its second replica joined."
    alone = steps[:join][-COMPARED_STEPS:]
    together = steps[join:][:COMPARED_STEPS]
    progress = int(steps[-1]["progress"])
    return (
        f"With one replica:  {alone[0]['batch_size']} prompts a step, {speed(alone):.2f} a second\n"
        f"With two replicas: {together[0]['batch_size']} prompts a step, {speed(together):.2f} a second, "
        f"which is {speed(together) / speed(alone):.1f} times as many\n"
        f"{len(steps)} steps did the work of {progress} with the first batch: {progress - len(steps)} steps saved"
    )


def main() -> int:
    """Train and report. Arguments are further overrides of the configuration. Return the exit status."""
    name = time.strftime("quickstart-%H%M%S")
    print(f"One replica starts. After {STEPS_ALONE} steps, `zoray scale {name} 2` adds a second one.", flush=True)
    threads = f"threads_per_replica={max(1, physical_cores() // 2)}"  # the other cores are for the second replica
    gpus = f"gpus_per_replica={int(local_gpus() >= 2)}"  # on one GPU, the second replica would find no room
    command = [ZORAY, "train", CONFIG, f"run_name={name}", threads, gpus, *OVERRIDES, *sys.argv[1:]]
    with subprocess.Popen(command) as training:
        while training.returncode is None:
            with suppress(KeyboardInterrupt):  # the command gets Ctrl-C too, and stops at its last commit
                add_replica(name, training)
                training.wait()
    if training.returncode:
        return training.returncode
    status = subprocess.run([ZORAY, "answers", name, "--count", "5"], check=False).returncode
    print(f"\n{describe_gain(list(Run(name).folder.rows('steps')))}")
    return status


if __name__ == "__main__":
    sys.exit(main())
