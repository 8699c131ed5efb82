"""Runs Zoray's readers on hostile files in a process whose memory and CPU time are capped."""

import json
import resource
import subprocess
import sys
import time
from pathlib import Path

MEMORY = 1 << 30


def read_capped(paths):
    """For each file: the message that refuses it, and the CPU seconds until then."""
    command = [sys.executable, "-m", "tests.unit.capped", *map(str, paths)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return dict(zip((path.name for path in paths), map(json.loads, done.stdout.splitlines()), strict=True))


def main():
    from zoray._core.config.load import load
    from zoray._core.data.source import find_files, read_rows
    from zoray.errors import ZorayError

    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY, MEMORY))
    resource.setrlimit(resource.RLIMIT_CPU, (30, 30))
    for path in sys.argv[1:]:
        start = time.process_time()
        message = "accepted"
        try:
            load(path) if path.endswith(".yaml") else sum(1 for _ in read_rows(find_files(path), {"text": "value"}))
        except ZorayError as error:
            message = str(error)
        print(json.dumps([message, time.process_time() - start]))


if __name__ == "__main__":
    main()
