"""Runs Python without the user's files, processes and network, in Linux namespaces that bubblewrap sets up."""

from __future__ import annotations

import os
import shutil
import site
import subprocess
import sys
import tempfile
from functools import cache

from zoray.errors import ConfigError

_SYSTEM = ("/bin", "/lib", "/lib64", "/usr/bin", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/share/zoneinfo")
"""Programs and libraries. Not all of /usr: images often have the user's project in /usr/src."""

_LINKER = ("/etc/ld.so.cache", "/etc/alternatives")


def sandboxed_python(scratch: str) -> list[str]:
    """Return the command that starts this Python in a sandbox, or raise what `require_sandbox` does.

    It can read the system's programs and Python's libraries, and write only to the folder `scratch`, its `/tmp`. The
    caller starts it with an empty environment.
    """
    require_sandbox()
    return _command(scratch)


def require_sandbox() -> None:
    """Raise a `ConfigError` unless a sandbox works on this machine."""
    if obstacle := sandbox_obstacle():
        raise ConfigError(
            f"zoray.rewards:tests runs code that the model writes, and this machine has no sandbox for it: {obstacle}.",
            where="task.reward",
            advice="Use Linux with bubblewrap (`apt-get install bubblewrap`), where user namespaces are allowed. Or "
            "accept that the code can read and delete your files, and use the network: `task.unsandboxed_code: true`.",
        )


@cache
def sandbox_obstacle() -> str:
    """Say why no sandbox works on this machine. Return an empty text if Python has started in one."""
    if sys.platform != "linux":
        return "bubblewrap needs Linux"
    if not shutil.which("bwrap"):
        return "bubblewrap is not installed"
    with tempfile.TemporaryDirectory() as scratch:
        command = [*_command(scratch), "-I", "-c", ""]
        trial = subprocess.run(command, env={}, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    why = " ".join(trial.stderr.split()).rstrip(".") or f"status {trial.returncode}"
    return f"bubblewrap fails here ({why})" if trial.returncode else ""


def _command(scratch: str) -> list[str]:
    python = os.path.realpath(sys.executable)
    command = [shutil.which("bwrap") or "bwrap", "--unshare-all", "--cap-drop", "ALL", "--die-with-parent"]
    command += ["--dev", "/dev", "--bind", scratch, "/dev/shm", "--bind", scratch, "/tmp", "--chdir", "/tmp"]
    # Containers refuse a new /proc. The dynamic linker needs only this link of it, to find Python's own libraries.
    command += ["--symlink", python, "/proc/self/exe", "--ro-bind", python, python]
    if sys.executable != python:
        command += ["--symlink", python, sys.executable]
    for path in (*_SYSTEM, *_LINKER, *_python_files()):
        command += ["--ro-bind-try", path, path]
    return [*command, "--remount-ro", "/dev", "--remount-ro", "/", sys.executable]


def _python_files() -> list[str]:
    """Return what Python needs of its installation. The whole prefix of an environment may be the user's project."""
    prefixes = (sys.base_prefix, os.path.realpath(sys.base_prefix), sys.prefix)
    paths = [os.path.join(prefix, name) for prefix in prefixes for name in ("lib", sys.platlibdir, "pyvenv.cfg")]
    return list(dict.fromkeys([*paths, *site.getsitepackages()]))
