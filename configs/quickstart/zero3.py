"""The quickstart: SPSA on ZeRO-3 shards, on an embedded Ray, scaled to two replicas and back while it runs."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path

from launch.control import Run
from launch.runtime.gpus import local_gpus
from launch.runtime.signals import STOPPED
from zoray import ZorayError
from zoray.system.cpus import physical_cores

ZORAY = Path(sys.executable).with_name("zoray")
CONFIG = Path(__file__).parents[1] / "zero3.yaml"

STEPS_TOGETHER = 2
"""Steps of two replicas, after which the second one is asked to leave."""

PROCESSES = 4
"""Those of two replicas."""

Rows = Sequence[Mapping[str, float]]


def memory_keys() -> list[str]:
    """Return the override for whole replicas if DeepSpeed cannot run here, and say so."""
    environment = {"DS_ACCELERATOR": "cpu", **os.environ}
    command = [sys.executable, "-c", "import deepspeed"]
    trial = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if not trial.returncode:
        return []
    cause = trial.stderr.strip().rpartition("\n")[2] or f"its import ends with status {trial.returncode}"
    print(f"DeepSpeed cannot run here ({cause}), so each replica holds the whole model, and no shards.", flush=True)
    return ["memory={kind: resident}"]


def gpu_keys() -> list[str]:
    """Return the override for CPUs, unless each process has a GPU."""
    gpus = local_gpus()
    if 0 < gpus < PROCESSES:
        print(f"Two replicas of two shards need {PROCESSES} GPUs, so this run computes on CPUs.", flush=True)
    return ["gpus_per_replica=0"] if gpus < PROCESSES else []


def scale_when(is_due: Callable[[Rows], bool], name: str, replicas: int, training: subprocess.Popen[bytes]) -> None:
    """Do what `zoray scale NAME REPLICAS` does, once the run's table of steps says that it is due."""
    while training.poll() is None:
        with suppress(ZorayError):  # the run is still starting, or has just ended
            run = Run(name)
            if is_due(list(run.folder.rows("steps"))):
                run.scale(replicas)
                return
        time.sleep(0.3)


def has_shared_steps(steps: Rows) -> bool:
    """Return whether the second replica has taken part in enough steps."""
    return sum(step["replicas"] > 1 for step in steps) >= STEPS_TOGETHER


def describe_replicas(steps: Rows) -> str:
    """Say how many replicas have made the steps, in their order."""
    stretches = [(replicas, len(list(rows))) for replicas, rows in groupby(step["replicas"] for step in steps)]
    return "replicas at work: " + ", then ".join(f"{replicas} in {count} of the steps" for replicas, count in stretches)


def train(name: str, overrides: Sequence[str]) -> int:
    """Train, scale and report. Return the exit status."""
    print(f"One replica starts. `zoray scale {name} 2` then adds another, and `... 1` removes it again.", flush=True)
    threads = f"threads_per_replica={max(1, physical_cores() // PROCESSES)}"
    command = [ZORAY, "train", CONFIG, f"run_name={name}", threads, *gpu_keys(), *overrides]
    with subprocess.Popen(command) as training:
        with suppress(KeyboardInterrupt):  # the command gets Ctrl-C too, and stops at its last commit
            scale_when(bool, name, 2, training)
            scale_when(has_shared_steps, name, 1, training)
        while training.returncode is None:
            with suppress(KeyboardInterrupt):
                training.wait()
    if not training.returncode:
        print(describe_replicas(list(Run(name).folder.rows("steps"))))
    return training.returncode


def main() -> int:
    """Train on shards if they can run here. Arguments are further overrides. Return the exit status."""
    name = time.strftime("quickstart-%H%M%S")
    # An installed DeepSpeed is tried only after a failure: its import would delay every start by ten seconds.
    keys = [] if find_spec("deepspeed") else memory_keys()
    status = train(name, [*keys, *sys.argv[1:]])
    if status not in (0, STOPPED) and not keys and (keys := memory_keys()):
        return train(f"{name}-whole", [*keys, *sys.argv[1:]])
    return status


if __name__ == "__main__":
    sys.exit(main())
