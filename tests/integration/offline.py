"""Runs a command in the empty network namespace that this script is started in, and reports what it did there.

    unshare --map-root-user --net python offline.py REPORT HOME COMMAND...

The namespace has loopback and no route, so nothing leaves it. The kernel counts every attempt.
"""

from __future__ import annotations

import fcntl
import json
import os
import socket
import struct
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil

SIOCSIFFLAGS, IFF_UP = 0x8914, 0x1


def attempts() -> int:
    """Connections and packets without a route, and datagrams that nobody took: questions to a resolver on loopback."""
    lines = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines()]
    counters = {
        names[0] + name: int(value)
        for names, values in zip(lines[::2], lines[1::2], strict=True)
        for name, value in zip(names[1:], values[1:], strict=True)
    }
    return counters["Ip:OutNoRoutes"] + counters["Udp:NoPorts"]


def main(report: str, home: str, *command: str) -> None:
    assert all(not interface.isup for interface in psutil.net_if_stats().values()), "not a new namespace"
    with socket.socket() as own:
        own.connect_ex(("127.0.0.1", 1))  # loopback is still down: this shows that attempts are counted
        control = attempts()
        fcntl.ioctl(own, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    listening = set()
    with subprocess.Popen(command, env={**os.environ, "HOME": home}) as process:
        while process.returncode is None:
            listening |= {tcp.laddr for tcp in psutil.net_connections("tcp") if tcp.status == "LISTEN"}
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.5)
    observed = {"control": control, "attempts": attempts() - control, "listening": sorted(listening)}
    Path(report).write_text(json.dumps(observed))
    sys.exit(process.returncode)


if __name__ == "__main__":
    main(*sys.argv[1:])
