"""Runs Zoray's readers on hostile files in a process whose memory and CPU time are capped."""

import cProfile
import json
import resource
import subprocess
import sys

from tests.support.paths import ROOT

MEMORY = 1 << 30

TIMEOUT = 240
"""Seconds after which a reader counts as hanging."""


def read_capped(paths):
    """For each file: the message that refuses it, and the number of function calls until then.

    Calls measure the work alike on every machine. CPU time does not: most of it is the kernel's, for fresh pages.
    """
    command = [sys.executable, "-m", "tests.support.programs.capped", *map(str, paths)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    return dict(zip((path.name for path in paths), map(json.loads, done.stdout.splitlines()), strict=True))


def main():
    from zoray.data.source import find_files, read_rows
    from zoray.errors import ZorayError
    from zoray.run_file.load import load

    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY, MEMORY))
    resource.setrlimit(resource.RLIMIT_CPU, (TIMEOUT, TIMEOUT))
    for path in sys.argv[1:]:
        message = "accepted"
        try:
            with cProfile.Profile() as profile:
                load(path) if path.endswith(".yaml") else sum(1 for _ in read_rows(find_files(path), {"text": "value"}))
        except ZorayError as error:
            message = str(error)
        print(json.dumps([message, sum(entry.callcount for entry in profile.getstats())]))


if __name__ == "__main__":
    main()
