"""A replica's process on Ray. It may outlive the coordinator that has claimed it, but not for long."""

from __future__ import annotations

import logging
import os
import threading
import time

from actors.cluster._server import ReplicaServer
from actors.worker.progress_notes import ProgressNotes


class ClaimedReplicaActor(ReplicaServer):
    """The class that `actors.cluster.pool` makes an actor of.

    Args:
        orphan_timeout: Seconds without a request after which the process exits. With None, it ends with its owner.
    """

    def __init__(self, orphan_timeout: int | None = None) -> None:
        super().__init__()
        logging.getLogger("zoray.progress").addHandler(ProgressNotes())
        if orphan_timeout is not None:
            threading.Thread(target=self._end_as_orphan, args=(orphan_timeout,), daemon=True, name="orphan").start()

    def _redact_output(self) -> None:
        self._redaction.redact_output()

    def _end_as_orphan(self, timeout: int) -> None:
        """Exit after `timeout` idle seconds. They are counted, because a clock runs on while the process is frozen."""
        while True:
            time.sleep(1.0)
            self._idle_seconds = 0 if self._busy else self._idle_seconds + 1
            if self._idle_seconds >= timeout:
                logging.getLogger(__name__).error("no coordinator has called for %d s: this replica ends", timeout)
                os._exit(0)
