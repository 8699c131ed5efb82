"""The quickstart: train on a reward with one replica, add a second one meanwhile, and show completions."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from launch.control import Run
from zoray import ZorayError

ZORAY = Path(sys.executable).with_name("zoray")
CONFIG = Path(__file__).with_name("one-word.yaml")


def add_replica(name: str, training: subprocess.Popen[bytes]) -> None:
    """Do what `zoray scale NAME 2` does, as soon as the first replica works."""
    while training.poll() is None:
        with suppress(ZorayError):  # the run is still starting
            run = Run(name)
            if run.folder.read_state().get("state") == "running":
                run.scale(2)
                return
        time.sleep(0.5)


def main() -> int:
    """Returns the exit status."""
    name = time.strftime("quickstart-%H%M%S")
    print(f"One replica starts. Once it works, `zoray scale {name} 2` adds a second one.", flush=True)
    with subprocess.Popen([ZORAY, "train", CONFIG, f"run_name={name}"]) as training:
        while training.returncode is None:
            with suppress(KeyboardInterrupt):  # the command gets Ctrl-C too, and stops at its last commit
                add_replica(name, training)
                training.wait()
    if training.returncode:
        return training.returncode
    return subprocess.run([ZORAY, "answers", name, "--count", "5"], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
