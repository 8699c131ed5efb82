"""Ports for servers that are told their port, and bind it seconds later."""

import os
import socket
from contextlib import suppress
from itertools import cycle
from random import SystemRandom

_UNUSED = range(20_000, 32_768)
"""Above Ray's ports for workers, and below those that the kernel gives to any connection in the meantime."""

# A port looks free until its server has bound it. So each worker of pytest-xdist has its own, and takes them in turn.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_OWN = _UNUSED[_WORKER % _WORKERS :: _WORKERS]
_CANDIDATES = cycle(SystemRandom().sample(_OWN, len(_OWN)))


def free_ports(count):
    """Return different ports that no process listens on."""
    ports = []
    while len(ports) < count:
        port = next(_CANDIDATES)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.append(port)
    return ports
