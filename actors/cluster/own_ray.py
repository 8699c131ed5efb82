"""Tells whether the Ray that this process has started is gone.

Slurm, systemd and `timeout` signal all processes of a command, so that Ray ends before the run has. Calls to it then
wait for up to a minute.
"""

from __future__ import annotations

from contextlib import suppress

import psutil

from zoray.errors import ResourceError


class OwnRay:
    """The Ray among this process's children, if there is one now."""

    def __init__(self) -> None:
        self._servers = []
        self._raylets = []
        self._logs = ""
        for child in psutil.Process().children():
            with suppress(psutil.Error):
                if child.name() == "raylet":
                    self._raylets.append(child)
                elif child.name() == "gcs_server" and _is_listening(child):
                    self._servers.append(child)
                    options = {name: value for name, _, value in (word.partition("=") for word in child.cmdline())}
                    self._logs = options.get("--log_dir", "")

    def __getstate__(self) -> dict[str, object]:
        """Leave the servers out. A bucket's term carries this object to actors, which have started no Ray."""
        return {"_servers": [], "_raylets": [], "_logs": ""}

    @property
    def has_ended(self) -> bool:
        return bool(self._servers) and not any(map(_is_listening, self._servers))

    @property
    def has_lost_raylet(self) -> bool:
        """Return whether it has no raylet any more, and so can start no process."""
        return bool(self._servers) and not any(map(_is_alive, self._raylets))

    def raylet_error(self, how_to_continue: str) -> ResourceError:
        """Return the error for `has_lost_raylet`."""
        advice = f"Ray's log there says why. Nothing is lost: {how_to_continue}"
        return ResourceError("The raylet of this run's Ray has died.", where=f"{self._logs}/raylet.out", advice=advice)


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    return False


def _is_listening(server: psutil.Process) -> bool:
    """After SIGTERM, Ray's server closes its port at once, but may stay for its open connections."""
    with suppress(psutil.NoSuchProcess):
        return any(connection.status == psutil.CONN_LISTEN for connection in server.net_connections("tcp"))
    return False
