"""Ports for servers that are told their port, and bind it seconds later."""

import socket
from contextlib import ExitStack, suppress
from random import SystemRandom

_UNUSED = range(20_000, 32_768)
"""Above Ray's ports for workers, and below those that the kernel gives to any connection in the meantime."""


def free_ports(count):
    """Return different ports that no process listens on."""
    ports = []
    with ExitStack() as reserved:
        while len(ports) < count:
            port = SystemRandom().choice(_UNUSED)
            with suppress(OSError):
                reserved.enter_context(socket.create_server(("127.0.0.1", port)))
                ports.append(port)
    return ports
