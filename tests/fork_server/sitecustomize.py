"""Runs first in every Python process that has this folder on its PYTHONPATH: see `ray_fork_server.py`."""

import gc
import os
import sys


def is_plain_ray_worker():
    """A worker with a runtime environment sets that up first, and then starts Python again without this argument."""
    if any(word.startswith("--serialized-runtime-env-context") for word in sys.orig_argv):
        return False
    return any(word.endswith("/default_worker.py") for word in sys.orig_argv)


def stand_in_for_fork(address):
    """Have the fork server run this worker, and live as long as the fork does."""
    import json
    import socket

    script = next(index for index, word in enumerate(sys.orig_argv) if word.endswith("/default_worker.py"))
    argv = [word for word in sys.orig_argv[script:] if not word.startswith("--language")]  # that is for setup_worker.py
    request = {"argv": argv, "cwd": os.getcwd(), "environment": dict(os.environ), "path": sys.path}
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        socket.send_fds(connection, [b"\0"], [1, 2])
        connection.sendall(json.dumps(request).encode() + b"\n")
        connection.recv(1)
    os._exit(0)


# With Python's default of 700, collecting garbage takes a quarter of the time of imports.
gc.set_threshold(100_000)

if "ZORAY_TEST_FORK_SERVER" in os.environ and is_plain_ray_worker():
    stand_in_for_fork(os.environ["ZORAY_TEST_FORK_SERVER"])
