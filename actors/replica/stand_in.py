"""A script that Ray starts in place of Python: it has a fork server run the worker, and lives as long as that fork.

    python stand_in.py ADDRESS SCRIPT [ARGUMENT]...

It imports only the standard library, so it starts at once. `actors.replica.fork_server` is the other end.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import sys
from pathlib import Path
from typing import TypedDict

UNFORKED_VARIABLE = "ZORAY_UNFORKED"
"""Environment variable of a worker that has started without its fork server, with the reason."""

OOM_SCORE = Path("/proc/self/oom_score_adj")
"""Ray raises it for its workers, so that the kernel kills them before the raylet."""

_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid


class WorkerSetup(TypedDict):
    """What a fork takes over from its stand-in, beside standard output and standard error."""

    argv: list[str]
    cwd: str
    environment: dict[str, str]
    path: list[str]
    niceness: int
    oom_score: str


def is_own(connection: socket.socket) -> bool:
    """Return whether the other end is a process of this user. Abstract sockets have no permissions."""
    _, uid, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(uid == os.geteuid())


def connect(address: str) -> socket.socket:
    """Connect to a fork server, which may still be importing.

    Raises:
        OSError: This user has no server at the address.
    """
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(f"\0{address}")
        if not is_own(connection):
            raise PermissionError("it belongs to another user")
    except OSError:
        connection.close()
        raise
    return connection


def main(address: str, *argv: str) -> None:
    """Run a script as a fork. If the server has ended, run it in this process."""
    worker = WorkerSetup(
        argv=list(argv),
        cwd=os.getcwd(),
        environment=dict(os.environ),
        path=sys.path,
        niceness=os.getpriority(os.PRIO_PROCESS, 0),
        oom_score=OOM_SCORE.read_text(),
    )
    try:
        connection = connect(address)
        socket.send_fds(connection, [b"\0"], [1, 2])
        connection.sendall(json.dumps(worker).encode() + b"\n")
        if not connection.recv(1):
            raise ConnectionError("it has not forked")
    except OSError as error:
        os.execve(sys.executable, [sys.executable, *argv], {**os.environ, UNFORKED_VARIABLE: str(error)})
    connection.recv(1)  # returns when the fork ends


if __name__ == "__main__":
    main(*sys.argv[1:])
