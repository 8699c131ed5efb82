"""A replica's process on Ray. It may outlive the coordinator that has claimed it, but not for long."""

from __future__ import annotations

import logging
import os
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import fsspec
import ray
from ray.experimental import internal_kv

from actors._internal.cluster.objects import SplitReply, split_reply
from actors._internal.cluster.server import ReplicaServer
from actors._internal.cluster.tokenizing import as_ray_tasks
from actors._internal.storage.routes import HEAD_PROTOCOL
from actors._internal.worker.stand_in import UNFORKED_VARIABLE
from zoray._core.codecs.slices import Cut
from zoray._core.protocol.wire import decode_request

if TYPE_CHECKING:
    from zoray._core.data.parallel import Spread

# By name, so that only a replica which gets such an address imports it.
fsspec.register_implementation(HEAD_PROTOCOL, "actors._internal.cluster.depot_on_ray.FilesOnHead")


class ClaimedReplicaActor(ReplicaServer):
    """The class that `actors._internal.cluster.pool` makes an actor of.

    Args:
        orphan_timeout: Seconds without a request after which the process exits. With None, it ends with its owner.
    """

    def __init__(self, orphan_timeout: int | None = None) -> None:
        super().__init__()
        logging.getLogger("zoray.progress").addHandler(ProgressNotes())
        if why := os.environ.pop(UNFORKED_VARIABLE, None):
            text = "replicas on %s start slowly, because its fork server cannot be reached: %s"
            logging.getLogger("zoray").warning(text, os.uname().nodename, why)
        if orphan_timeout is not None:
            threading.Thread(target=self._end_as_orphan, args=(orphan_timeout,), daemon=True, name="orphan").start()

    def serve_large(self, epoch: int, request: bytes, cut: Cut | None, *commits: bytes) -> SplitReply:
        """Serve work whose commits come from the object store. With a `cut`, its gradient stays there."""
        item, _ = decode_request(request)
        return split_reply(item, self.serve(epoch, b"".join([request, *commits])), cut)

    def _redact_output(self) -> None:
        self._redaction.redact_output()

    def _spread(self, run: str) -> Spread:
        return partial(as_ray_tasks, self.config, run)

    def _end_as_orphan(self, timeout: int) -> None:
        """Exit after `timeout` idle seconds. They are counted, because a clock runs on while the process is frozen."""
        while True:
            time.sleep(1.0)
            self._idle_seconds = 0 if self._busy else self._idle_seconds + 1
            if self._idle_seconds >= timeout:
                logging.getLogger(__name__).error("no coordinator has called for %d s: this replica ends", timeout)
                os._exit(0)


class ProgressNotes(logging.Handler):
    """Keeps this actor's latest line of progress in Ray's key-value store, since it cannot reply while it loads."""

    def emit(self, record: logging.LogRecord) -> None:
        """Replace the line."""
        key = _progress_key(str(ray.get_runtime_context().get_actor_id()))
        internal_kv._internal_kv_put(key, record.getMessage())


def take_progress_note(actor: Any) -> str | None:
    """Return what a process has said of its progress since the last call."""
    key = _progress_key(actor._actor_id.hex())
    note: bytes | None = internal_kv._internal_kv_get(key)
    if note is None:
        return None
    internal_kv._internal_kv_del(key)
    return note.decode()


def _progress_key(actor_id: str) -> str:
    return f"zoray/progress/{actor_id}"
