"""Tells whether the Ray that this process has started is gone.

Slurm, systemd and `timeout` signal all processes of a command, so that Ray ends before the run has. Calls to it then
wait for up to a minute.
"""

from __future__ import annotations

from contextlib import suppress

import psutil


class OwnRay:
    """The Ray among this process's children, if there is one now."""

    def __init__(self) -> None:
        self._servers = []
        for child in psutil.Process().children():
            with suppress(psutil.Error):
                if child.name() == "gcs_server" and _is_listening(child):
                    self._servers.append(child)

    def __getstate__(self) -> dict[str, object]:
        """Leave the servers out. A bucket's term carries this object to actors, which have started no Ray."""
        return {"_servers": []}

    @property
    def has_ended(self) -> bool:
        return bool(self._servers) and not any(map(_is_listening, self._servers))


def _is_listening(server: psutil.Process) -> bool:
    """After SIGTERM, Ray's server closes its port at once, but may stay for its open connections."""
    with suppress(psutil.NoSuchProcess):
        return any(connection.status == psutil.CONN_LISTEN for connection in server.net_connections("tcp"))
    return False
