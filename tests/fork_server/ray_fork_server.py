"""Starts Ray's workers as forks of one process that has imported torch and transformers.

Those imports are most of a replica's start, and the tests start about a hundred replicas. The process that a raylet
starts hands its arguments, environment and output to this server (`sitecustomize.py`), and stays as a stand-in: when
either of the two ends, so does the other. A fork imports Ray and Zoray itself, and is a worker like any other.

`pytest --fresh-workers` does without this, and so do the tests that use the fixture `fresh_workers`.
"""

import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys

# Not Ray, which reads a worker's environment when it is imported.
PRELOADED = (
    "transformers.modeling_utils",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.gpt2.modeling_gpt2",
    "peft",
)


def serve(address):
    """Fork for each connection. Returns the connection in the fork, and exits when standard input is closed."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # forks leave no zombies
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        print("ready", flush=True)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            connection, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()
    os._exit(0)


def take_place_of(stand_in):
    """Take on the output, arguments and environment of the process at the other end of a connection."""
    # Ray kills the process group of a worker that ends. A session of its own would get a whole share of the CPUs.
    os.setpgid(0, 0)
    _, (stdout, stderr), _, _ = socket.recv_fds(stand_in, 1, 2)
    for source, target in ((os.open(os.devnull, os.O_RDONLY), 0), (stdout, 1), (stderr, 2)):
        os.dup2(source, target)
        os.close(source)
    with stand_in.makefile() as lines:
        request = json.loads(lines.readline())
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = request["argv"]
    sys.path[:] = request["path"]


def die_with(stand_in):
    """Have the kernel kill this process when the connection closes, even if it is frozen then."""
    fcntl.fcntl(stand_in, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(stand_in, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(stand_in, fcntl.F_SETFL, os.O_ASYNC)


def main(address):
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    stand_in = serve(address)
    take_place_of(stand_in)
    die_with(stand_in)
    # Equal random states would hide a replica that draws from the global generators.
    sys.modules["torch"].seed()
    sys.modules["numpy"].random.seed()
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1])
