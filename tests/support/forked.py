"""A script that stands in for Python. Its command runs in a fork of the tests' fork server, which has imported torch.

    python -P forked.py (-m MODULE | -c CODE | SCRIPT) [ARGUMENT]...

The command gets this process's folder, environment and output, and this process ends with the command's exit status.
SIGINT reaches the command's process group, as Ctrl-C does; SIGTERM, SIGHUP and SIGKILL reach the command. It has no
standard input, and its children are not this process's.

Without a fork server in the environment, as on macOS or with the fixture `fresh_workers`, this is plain Python.
"""

import atexit
import ctypes
import os
import runpy
import signal
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

_IN_FORK = "--in-fork"
_PR_SET_PDEATHSIG = 1
_STAND_IN = Path(__file__).parents[2] / "actors" / "replica" / "stand_in.py"


def stand_in(words):
    address = os.environ.get("ZORAY_FORK_SERVER")
    if address is None:
        os.execv(sys.executable, [sys.executable, *words])
    # The fork writes two numbers into it: the command's process id, and later its exit status.
    nameless = tempfile.TemporaryFile()  # noqa: SIM115 (it lives as long as this process)
    report = Path(f"/proc/{os.getpid()}/fd/{nameless.fileno()}")

    def pass_on(number, _frame):
        while not (numbers := report.read_text().split()):
            time.sleep(0.01)
        if len(numbers) == 1:
            send = os.killpg if number == signal.SIGINT else os.kill
            send(int(numbers[0]), number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, pass_on)
    client = runpy.run_path(str(_STAND_IN))  # an import would load the package `zoray` too
    client["connect"](address).close()  # raises if the server has died
    client["main"](address, __file__, _IN_FORK, str(report), *words)
    _, status = map(int, report.read_text().split())
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    sys.exit(status)


def in_fork(report, words):
    """Fork once more, because only a parent learns an exit status. This process is killed when the stand-in ends."""
    command = os.fork()
    if command == 0:
        os.setpgid(0, 0)
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        os._exit(run_to_end(words))  # taking torch's modules apart would take longer than most commands
    os.setpgid(command, command)  # as a shell does: whichever of the two comes first
    with open(report, "w") as file:
        print(command, file=file, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(command, 0)[1]), file=file)
    os._exit(0)


def run_to_end(words):
    """Do what Python does between its start and its exit, and return the exit status."""
    sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115 (the server's was made for /dev/null)
    sys.stderr = open(2, "w", buffering=1, closefd=False, errors="backslashreplace")  # noqa: SIM115
    status = 0
    try:
        run(*words)
    except SystemExit as exiting:
        status = exiting.code or 0
        if not isinstance(status, int):
            print(status, file=sys.stderr)
            status = 1
    except BaseException:
        traceback.print_exc()
        status = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    return status


def run(first, *others):
    if first == "-m":
        sys.argv = list(others)
        sys.path.insert(0, os.getcwd())
        runpy.run_module(others[0], run_name="__main__", alter_sys=True)
    elif first == "-c":
        sys.argv = [first, *others[1:]]
        sys.path.insert(0, "")
        exec(others[0], {"__name__": "__main__"})
    else:
        sys.argv = [first, *others]
        sys.path.insert(0, str(Path(first).resolve().parent))
        runpy.run_path(first, run_name="__main__")


if __name__ == "__main__":
    if sys.argv[1] == _IN_FORK:
        in_fork(sys.argv[2], sys.argv[3:])
    else:
        stand_in(sys.argv[1:])
