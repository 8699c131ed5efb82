"""The fork server: an idle process that has imported a replica's libraries. Ray's workers start as forks of it.

Imports are most of a cold start. So Ray starts `stand_in.py` in place of a replica's Python, and that hands
its arguments, environment and output to this server. The fork is a worker like any other. It ends with its stand-in.

The server is no worker of Ray, so it reserves nothing, and its machine counts as idle. It sees no model and no data,
and never initializes a GPU. It lives as long as another process holds its lifeline, the write end of a pipe.

It needs Linux. Elsewhere there is none, and each replica imports its libraries itself.
"""

from __future__ import annotations

import ctypes
import fcntl
import gc
import importlib
import importlib.util
import json
import os
import runpy
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from actors.replica.stand_in import OOM_SCORE, WorkerSetup, connect, is_own

ADDRESS_VARIABLE = "ZORAY_FORK_SERVER"
"""Environment variable with the address of a server that was started before Ray."""


_WHILE_IMPORTING = {
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # `torch.cuda.is_available` then asks NVML before CUDA
    "OMP_NUM_THREADS": "1",  # a fork has none of its parent's threads. A replica sets its own number
}

_REQUEST_TIMEOUT = 10.0
_CUDA_ERROR_NOT_INITIALIZED = 3

_BOOTSTRAP = (
    "import pkgutil, sys; sys.path.insert(0, sys.argv[1]); import zoray.own_process; del sys.path[0]; "
    "pkgutil.resolve_name(sys.argv[2])(*sys.argv[3:])"
)


def python_command(function: str, *arguments: object) -> list[str]:
    """Return the command that calls `module:function` of this copy of Zoray, with the arguments as strings."""
    return [sys.executable, "-P", "-c", _BOOTSTRAP, str(Path(__file__).parents[2]), function, *map(str, arguments)]


def is_supported() -> bool:
    """Return whether this system has what a server needs. Only Linux does."""
    return hasattr(socket, "SO_PEERCRED") and hasattr(fcntl, "F_SETSIG") and OOM_SCORE.exists()


def is_running(address: str) -> bool:
    """Return whether this user has a server at an address."""
    try:
        connect(address).close()
    except OSError:
        return False
    return True


def start_server(
    address: str, modules: Sequence[str], with_worker: Sequence[str] = (), wrapper: Sequence[str] = ()
) -> tuple[subprocess.Popen[bytes], int]:
    """Start a server, to which stand-ins can connect at once. Return its process and its lifeline.

    Args:
        address: Name of an abstract Unix socket.
        with_worker: Modules to import in the environment of the first worker.
        wrapper: Command that runs the server's command.

    Raises:
        OSError: The address is taken.
    """
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{address}")
        listener.listen(socket.SOMAXCONN)
        watched, lifeline = os.pipe()
        command = python_command(f"{__name__}:serve", listener.fileno(), watched, " ".join(with_worker), *modules)
        try:
            return start_quietly([*wrapper, *command], listener.fileno(), watched), lifeline
        finally:
            os.close(watched)


def start_quietly(command: Sequence[str], *files: int) -> subprocess.Popen[bytes]:
    """Start a process that has only these file descriptors, and gets no signals from the terminal."""
    nothing = subprocess.DEVNULL
    # Not a session of its own, which Linux would give a whole share of the CPUs.
    return subprocess.Popen(command, stdin=nothing, stdout=nothing, stderr=nothing, pass_fds=files, process_group=0)


@contextmanager
def server_for_children(modules: Sequence[str], with_worker: Sequence[str]) -> Iterator[None]:
    """Run a server during the block, for any Ray that starts in it, unless the environment names one already.

    On a system that does not support a server, the block runs without one.

    Args:
        with_worker: Modules to import in the environment of the first worker.
    """
    if not is_supported() or is_running(os.environ.get(ADDRESS_VARIABLE, "zoray-none")):
        yield
        return
    address = f"zoray-{secrets.token_hex(16)}"
    server, lifeline = start_server(address, modules, with_worker)
    os.environ[ADDRESS_VARIABLE] = address
    try:
        yield
    finally:
        os.environ.pop(ADDRESS_VARIABLE, None)
        os.close(lifeline)
        server.kill()
        server.wait()


def serve(listening: str, watched: str, with_worker: str, *modules: str) -> None:
    """Be the server. Only forks return, when their worker has ended. `start_server` gives the arguments."""
    _end_when_closed(int(watched))
    gc.disable()  # it would walk the modules again and again while they are imported
    inherited = {**os.environ, **_WHILE_IMPORTING}
    os.environ.update(_WHILE_IMPORTING)
    _import_safely(modules)
    set_by_imports = {name: value for name, value in os.environ.items() if name not in inherited}
    with socket.socket(fileno=int(listening)) as listener:
        request = _fork_for_each_request(listener, with_worker.split(), set_by_imports)
    os.close(int(watched))
    _replace_stand_in(request, set_by_imports)
    gc.enable()
    runpy.run_path(sys.argv[0], run_name="__main__")


def _import_safely(modules: Sequence[str]) -> None:
    """Import modules. If one fails or initializes a GPU, start again with those before it; forks import the rest."""
    for number, name in enumerate(modules):
        with suppress(Exception):  # the replica will report it
            if name != "peft" or not _peft_may_use_gpu():
                importlib.import_module(name)
            if not _has_initialized_gpu():
                continue
        os.execv(sys.executable, sys.orig_argv[: number - len(modules)])


def _peft_may_use_gpu() -> bool:
    """Return whether `peft` imports bitsandbytes, which would ask any GPU for its compute capability.

    Only torch's build counts. With a MIG device, or without NVML, `torch.cuda.is_available` initializes CUDA.
    """
    import torch

    return importlib.util.find_spec("bitsandbytes") is not None and bool(torch.version.cuda or torch.version.hip)


def _has_initialized_gpu() -> bool:
    """Return whether this process has initialized a GPU's driver. Its forks could then use no GPU."""
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
        return True
    with suppress(OSError):  # there is no driver of NVIDIA, or nothing has loaded it
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
        return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != _CUDA_ERROR_NOT_INITIALIZED)
    return any(os.path.realpath(file) == "/dev/kfd" for file in Path("/proc/self/fd").iterdir())  # AMD's


class _Request(NamedTuple):
    """A stand-in's connection, its standard output and standard error, and its worker."""

    connection: socket.socket
    outputs: list[int]
    worker: WorkerSetup


def _fork_for_each_request(listener: socket.socket, with_worker: list[str], set_by_imports: dict[str, str]) -> _Request:
    """Serve forever. Return in each fork."""
    while True:
        request = _read_request(listener.accept()[0])
        if request is None:
            continue
        if with_worker:
            os.environ.clear()  # Ray would remember the server's own CUDA_VISIBLE_DEVICES as the machine's GPUs
            os.environ.update(set_by_imports | request.worker["environment"] | _WHILE_IMPORTING)
            while with_worker:
                with suppress(ImportError):  # another version of Ray may lack it
                    importlib.import_module(with_worker.pop(0))
        gc.freeze()  # or a fork's collections would write to the pages that it shares
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # forks leave no zombies
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return request
        request.connection.close()
        for output in request.outputs:
            os.close(output)


def _read_request(connection: socket.socket) -> _Request | None:
    """Return what a stand-in asks for. Close a connection of another user, and one that sends no request."""
    outputs: list[int] = []
    with suppress(OSError, ValueError):
        if is_own(connection):
            connection.settimeout(_REQUEST_TIMEOUT)
            _, outputs, _, _ = socket.recv_fds(connection, 1, 2)
            with connection.makefile("rb") as lines:
                return _Request(connection, outputs, json.loads(lines.readline()))
    connection.close()
    for output in outputs:
        os.close(output)
    return None


def _replace_stand_in(request: _Request, set_by_imports: dict[str, str]) -> None:
    """Make this fork the process that Ray has meant to start."""
    worker = request.worker
    os.setpgid(0, 0)  # Ray kills the process group of a worker that ends
    for target, output in enumerate(request.outputs, start=1):
        os.dup2(output, target)
        os.close(output)
    os.chdir(worker["cwd"])
    os.environ.clear()
    os.environ.update(set_by_imports | worker["environment"])
    sys.argv = worker["argv"]
    sys.path[:] = dict.fromkeys([*worker["path"], *sys.path])  # Ray's import adds a folder
    importlib.invalidate_caches()
    with suppress(PermissionError):  # only root may lower it
        os.setpriority(os.PRIO_PROCESS, 0, worker["niceness"])
    with suppress(OSError):
        OOM_SCORE.write_text(worker["oom_score"])
    # Python's own generator is seeded again by the fork.
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    request.connection.sendall(b"\0")
    _end_when_closed(request.connection.detach())


def _end_when_closed(file: int) -> None:
    """Have the kernel kill this process when the other end of a silent pipe or socket closes, even if it is frozen."""
    fcntl.fcntl(file, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(file, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    with suppress(BlockingIOError):
        os.read(file, 1)
        os._exit(0)  # it was closed before
