"""A replica's process on Ray. It may outlive the coordinator that has claimed it, but not for long."""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import fsspec
import ray
from ray.exceptions import RayError

from actors.cluster.objects import SplitReply, split_reply
from actors.cluster.ray_private import delete_note, get_note, id_of, put_note
from actors.cluster.server import ReplicaServer
from actors.cluster.tokenizing import as_ray_tasks
from actors.protocol.wire import items_of
from actors.replica.stand_in import UNFORKED_VARIABLE
from actors.replica.watchdog import INTERVAL, Watchdog
from actors.storage.routes import HEAD_PROTOCOL
from actors.transport.records import Pulse, read_value, write_reply
from zoray.schema import RunConfig
from zoray.step.codecs.slices import Cut

if TYPE_CHECKING:
    from zoray.data.parallel import Spread

# By name, so that only a replica which gets such an address imports it.
fsspec.register_implementation(HEAD_PROTOCOL, "actors.cluster.depot_on_ray.FilesOnHead")


class ClaimedReplicaActor(ReplicaServer):
    """The class that `actors.cluster.pool` makes an actor of.

    Args:
        orphan_timeout: Seconds without a request after which the process exits. With None, it ends with its owner.
    """

    def __init__(self, orphan_timeout: int | None = None) -> None:
        super().__init__()
        logging.getLogger("zoray.progress").addHandler(ProgressNotes())
        if why := os.environ.pop(UNFORKED_VARIABLE, None):
            text = "replicas on %s start slowly, because its fork server cannot be reached: %s"
            logging.getLogger("zoray").warning(text, os.uname().nodename, why)
        self._watchdog = Watchdog()
        if ray.is_initialized():
            key = _pulse_key(str(ray.get_runtime_context().get_actor_id()))
            threading.Thread(target=self._publish_pulse, args=(key,), daemon=True, name="watchdog").start()
        if orphan_timeout is not None:
            threading.Thread(target=self._end_as_orphan, args=(orphan_timeout,), daemon=True, name="orphan").start()

    def call(self, epoch: int, method: str, *arguments: Any) -> Any:
        with self._watchdog.during(method):
            return super().call(epoch, method, *arguments)

    def serve_large(self, epoch: int, request: bytes, cut: Cut | None, *commits: bytes, **order: int) -> SplitReply:
        """Serve work whose commits come from the object store. With a `cut`, its gradients stay there."""
        return split_reply(items_of(request), self.serve(epoch, b"".join([request, *commits]), **order), cut)

    def _redact_output(self) -> None:
        self._redaction.redact_output()

    def _spread(self, run: str, config: RunConfig) -> Spread:
        return partial(as_ray_tasks, config, run)

    def _publish_pulse(self, key: str) -> None:
        """Keep the pulse of a long request in Ray's key-value store. A call would queue behind that request."""
        published = None
        while True:
            time.sleep(INTERVAL)
            with suppress(RayError, MemoryError):  # the head may be out of reach, or a pass at the limit of memory
                pulse = self._watchdog.look(shows_stacks=not self._redaction.hides_data)
                if pulse == published:
                    continue
                if pulse is None:
                    delete_note(key)
                else:
                    put_note(key, write_reply(pulse))
                published = pulse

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
        put_note(key, record.getMessage())


def take_progress_note(actor: Any) -> str | None:
    """Return what a process has said of its progress since the last call."""
    actor_id = id_of(actor)
    if actor_id is None or (note := get_note(_progress_key(actor_id))) is None:
        return None
    delete_note(_progress_key(actor_id))
    return note.decode()


def read_pulse(actor: Any) -> Pulse | None:
    """Return what a process has last said of its request, unless that is a short one."""
    actor_id = id_of(actor)
    data = None if actor_id is None else get_note(_pulse_key(actor_id))
    return None if data is None else read_value(data, Pulse)


def _pulse_key(actor_id: str) -> str:
    return f"zoray/pulse/{actor_id}"


def _progress_key(actor_id: str) -> str:
    return f"zoray/progress/{actor_id}"
