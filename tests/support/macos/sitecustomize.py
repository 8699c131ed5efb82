"""Takes from Zoray's own code what Linux has and macOS lacks. Python imports it at its start, if it is on PYTHONPATH.

Libraries keep all of it: they are built for Linux, and have other builds for macOS. On a real Mac this does nothing.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import ModuleType

_PACKAGES = tuple(f"{Path(__file__).parents[3] / name}/" for name in ("zoray", "actors", "launch"))

_MISSING = {
    fcntl: "F_SETSIG F_GETSIG F_SETLEASE F_NOTIFY F_SETPIPE_SZ F_GETPIPE_SZ F_ADD_SEALS",
    mmap: "MAP_POPULATE MADV_HUGEPAGE MADV_NOHUGEPAGE MADV_DONTFORK MADV_DONTDUMP MADV_REMOVE",
    os: """sched_getaffinity sched_setaffinity sched_setscheduler posix_fallocate posix_fadvise fdatasync O_TMPFILE
        O_DIRECT O_PATH O_NOATIME memfd_create pidfd_open waitid pipe2 eventfd getrandom copy_file_range splice
        getxattr setxattr listxattr getresuid unshare setns""",
    resource: "prlimit RUSAGE_THREAD RLIMIT_NICE RLIMIT_RTTIME",
    select: "epoll",
    signal: "SIGRTMIN SIGPWR sigtimedwait sigwaitinfo pidfd_send_signal",
    socket: "SO_PEERCRED SO_PASSCRED SOCK_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK AF_NETLINK",
    time: "CLOCK_BOOTTIME",
}
"""Attributes that Python 3.11 does not have on macOS."""

_GLIBC = ("mallopt", "mallinfo2", "malloc_trim", "prctl")
_OPEN_MAX = 10240
_MAPPED_AT_START = 390 << 30


def _is_zoray(frame):
    return frame is not None and frame.f_code.co_filename.startswith(_PACKAGES)


def _change(module, changed):
    """Give Zoray other values of a module's attributes. It does not find those whose value is None."""

    def attribute(name):
        def get(_):
            if _is_zoray(sys._getframe().f_back):
                if changed[name] is not None:
                    return changed[name]
            elif name in vars(module):
                return vars(module)[name]
            raise AttributeError(name)

        return property(get, lambda _, value: vars(module).update({name: value}))

    members = {name: attribute(name) for name in changed}
    members["__reduce__"] = lambda _: (__import__, (module.__name__,))  # cloudpickle knows only plain modules
    module.__class__ = type("module", (ModuleType,), members)


def _refuse_paths(event, arguments):
    """Audit hook: there is no /proc, no /sys, and no abstract socket."""
    if event in ("open", "os.listdir", "os.scandir"):
        path = arguments[0]
    elif event in ("socket.bind", "socket.connect"):
        path = arguments[1]
    else:
        return
    if isinstance(path, str | bytes | Path) and os.fsdecode(path).startswith(("/proc/", "/sys/", "/dev/shm", "\0")):
        frame = sys._getframe().f_back
        while frame and frame.f_globals.get("__name__", "").partition(".")[0] in sys.stdlib_module_names:
            frame = frame.f_back
        if _is_zoray(frame):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _killpg(group, number):
    """A group that has only zombies cannot be signaled."""
    import psutil

    states = set()
    for pid in psutil.pids():
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            if os.getpgid(pid) == group:
                states.add(psutil.Process(pid).status())
    if states == {psutil.STATUS_ZOMBIE}:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
    os.killpg(group, number)


def _getrlimit(kind):
    return (256, resource.RLIM_INFINITY) if kind == resource.RLIMIT_NOFILE else resource.getrlimit(kind)


def _setrlimit(kind, limits):
    """Open files cannot be unlimited, and the address space cannot be small."""
    soft = limits[0]
    if kind == resource.RLIMIT_NOFILE:
        is_valid = 0 <= soft <= _OPEN_MAX
    else:
        is_valid = kind not in (resource.RLIMIT_AS, resource.RLIMIT_DATA) or not 0 <= soft < _MAPPED_AT_START
    if not is_valid:
        raise ValueError("current limit exceeds maximum limit")
    if kind != resource.RLIMIT_NOFILE:
        resource.setrlimit(kind, limits)


class _Library(ctypes.CDLL):
    def __init__(self, name, *arguments, **options):
        if name is not None and ".so" in name:
            raise OSError(f"dlopen({name}): no such file")
        super().__init__(name, *arguments, **options)

    def __getitem__(self, name):
        if name in _GLIBC:
            raise AttributeError(name)
        return super().__getitem__(name)


_DIFFERENT = {
    ctypes: {"CDLL": _Library},
    os: {"killpg": _killpg},
    resource: {"getrlimit": _getrlimit, "setrlimit": _setrlimit},
    sys: {"platform": "darwin"},
}

if sys.platform == "linux":
    for module in {*_MISSING, *_DIFFERENT}:
        _change(module, dict.fromkeys(_MISSING.get(module, "").split()) | _DIFFERENT.get(module, {}))
    sys.addaudithook(_refuse_paths)
