"""A machine that reaches only the store: a command in namespaces of its own, with a host name and nothing but loopback.

Its one way out is a socket that it opens there and hands to a `Proxy` out here. So each machine's requests can be
counted, delayed and cut off. This file is also the first process of such a machine.
"""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

UNSHARE = ["unshare", "--map-root-user", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
_SIOCSIFFLAGS = 0x8914


def is_allowed() -> bool:
    """Return whether this user may make the namespaces."""
    with suppress(OSError):
        return subprocess.run([*UNSHARE, "true"], capture_output=True).returncode == 0
    return False


class Machine:
    """`zoray WORDS` on a machine called `name`. As a context manager, it kills the machine at the end.

    Args:
        store: Port of the S3 server.
        rule: What its proxy does with a request.
    """

    def __init__(
        self,
        name: str,
        words: list[str],
        store: int,
        folder: Path,
        user: str = "test",
        rule: Callable | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        from tests.support.bucket import seaweed
        from tests.support.bucket.proxy import Proxy, serving

        self.name = name
        self.lines: list[str] = []
        self._stack = ExitStack()
        home = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="z", ignore_cleanup_errors=True)))
        (home / "ray_bootstrap_config.yaml").write_text("{}\n")
        own = {"HOME": str(home), "RAY_TMPDIR": str(home), "ZORAY_CACHE": str(home / "cache"), "PYTHONUNBUFFERED": "1"}
        inherited = {key: value for key, value in os.environ.items() if key not in ("RAY_ADDRESS", "ZORAY_FORK_SERVER")}
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                self.process = subprocess.Popen(
                    [*UNSHARE, sys.executable, "-P", __file__, name, str(theirs.fileno()), *words],
                    cwd=folder,
                    env=inherited | seaweed.environment(9000, user) | own | dict(environment or {}),
                    pass_fds=[theirs.fileno()],
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                )
            _, (listener,), _, _ = socket.recv_fds(ours, 1, 1)
        self.proxy = Proxy(store)
        self.proxy.socket.close()
        self.proxy.socket = socket.socket(fileno=listener)
        self.proxy.rule = rule or self.proxy.rule
        self._stack.enter_context(serving(self.proxy))
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, *raised: object) -> None:
        self.kill()

    @property
    def output(self) -> str:
        return "".join(self.lines)

    def wait_for(self, text: str, count: int = 1) -> None:
        """Return once the command has printed a text this often."""
        while self.output.count(text) < count:
            assert self._reader.is_alive() or self.output.count(text) >= count, self.output
            time.sleep(0.05)

    def wait(self) -> int:
        """Return the command's exit status."""
        status = self.process.wait()
        self._reader.join()
        return status

    def signal(self, number: int) -> None:
        """Send a signal to the command."""
        psutil.Process(self.process.pid).children()[0].send_signal(number)

    def signal_all(self, number: int) -> None:
        """Send a signal to every process of the machine."""
        for process in psutil.Process(self.process.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def kill(self) -> None:
        """End the whole machine at once."""
        self.process.send_signal(signal.SIGKILL)
        self.wait()
        self._stack.close()

    def _read(self) -> None:
        with self.process.stdout as output:
            for line in output:
                self.lines.append(line)


def _boot(name: str, channel: str, *words: str) -> None:
    socket.sethostname(name)
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", 1))
    with socket.create_server(("127.0.0.1", 9000), backlog=128) as listener, socket.socket(fileno=int(channel)) as out:
        socket.send_fds(out, [b"x"], [listener.fileno()])
    os.execv(sys.executable, [sys.executable, "-m", "zoray", *words])


if __name__ == "__main__":
    _boot(*sys.argv[1:])
