"""Carries snapshots through Ray, between the head's folders and machines that do not share them.

The job's `Depot` is an actor on the head, which starts with the first such replica. So no byte of a snapshot passes
through the coordinator, and a transfer outlasts a takeover. Ray restarts a depot that dies, and repeats its calls.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from typing import Any

import ray
from ray.exceptions import GetTimeoutError, RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.machines import head_node
from actors.cluster.pool import NAMESPACE
from actors.cluster.remote import remote_class
from actors.storage.depot import Depot
from actors.storage.depot_files import DepotFiles
from actors.storage.routes import HEAD_PROTOCOL, Root, SnapshotRoutes
from actors.transport.link import ORPHAN_TIMEOUT
from zoray.errors import reason
from zoray.ledger.floor import FOLDER
from zoray.ledger.store.base import CONFIG
from zoray.ledger.store.lock import Term
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.system.files import is_uri

_REPLY_TIMEOUT = 60.0
"""Seconds for a reply of the depot, which may be starting, or serve many replicas in turn."""

_RENEW_INTERVAL = 15.0
_CLOSE_TIMEOUT = 5.0


class RoutesOnRay(SnapshotRoutes):
    """The coordinator's part: it chooses each replica's route, and keeps the depot alive. Make it in the event loop.

    Args:
        say: Function that writes a line in the run's log.
    """

    def __init__(self, folder: RunFolder, config: RunConfig, term: Term, say: Callable[[str], None]) -> None:
        places = {"snapshots": folder.snapshots_of(config), "floor": folder.store.locate(FOLDER)}
        self._roots = {root: place for root, place in places.items() if not is_uri(place)}
        self._probes = dict.fromkeys(self._roots, folder.store.locate(CONFIG))
        if config.snapshot_dir and "snapshots" in self._roots:
            self._probes["snapshots"] = places["snapshots"]
        self._is_on_head = config.coordinator_node == "head"
        self._term = term
        self._say = say
        self._depot: Any = None
        if term.is_takeover and ray.is_initialized():
            with suppress(ValueError):
                self._depot = ray.get_actor(depot_name(term.job), NAMESPACE)
        self._renewing = asyncio.create_task(self._renew())

    def probes(self) -> list[str]:
        return sorted(set(self._probes.values()))

    async def address(self, root: Root, place: str, missing: Container[str]) -> str:
        probe = self._probes.get(root)
        if probe is None or probe not in missing or not await asyncio.to_thread(os.path.exists, probe):
            return place
        if self._depot is None:
            self._depot = self._start()
            self._say(f"snapshots travel through Ray, because a replica's machine does not share {place}")
        return f"{HEAD_PROTOCOL}://{self._term.job}/{root}"

    async def close(self) -> None:
        self._renewing.cancel()
        if self._depot is not None and (not self._term.supervised or self._term.holds()):
            with suppress(RayError, TimeoutError):  # the depot of the next job sweeps too
                async with asyncio.timeout(_CLOSE_TIMEOUT):
                    await self._depot.sweep.remote()
            ray.kill(self._depot)

    def _start(self) -> Any:
        node = ray.get_runtime_context().get_node_id() if self._is_on_head else head_node()
        options = {
            "name": depot_name(self._term.job),
            "namespace": NAMESPACE,
            "get_if_exists": True,
            "lifetime": "detached" if self._term.supervised else None,
            "num_cpus": 0,
            "scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False),
            "max_restarts": -1,
            "max_task_retries": -1,
            "enable_task_events": False,
        }
        return remote_class(SnapshotDepot).options(**options).remote(self._roots)

    async def _renew(self) -> None:
        while True:
            if self._depot is not None:
                with suppress(RayError):  # replicas report a depot that fails
                    await self._depot.renew.remote()
            await asyncio.sleep(_RENEW_INTERVAL)


class SnapshotDepot(Depot):
    """The actor. It ends after `orphan_timeout` seconds without a coordinator, as replicas do."""

    def __init__(self, roots: Mapping[str, str], orphan_timeout: int = ORPHAN_TIMEOUT) -> None:
        super().__init__(roots)
        self._idle_seconds = 0
        arguments = (ray.get_runtime_context().current_actor, orphan_timeout)
        threading.Thread(target=self._end_as_orphan, args=arguments, daemon=True, name="orphan").start()

    def renew(self) -> None:
        """Note that the job has a coordinator, and delete the transfers of replicas that are dead or silent."""
        self._idle_seconds = 0
        self.sweep(2 * _REPLY_TIMEOUT)

    def _end_as_orphan(self, own_handle: Any, timeout: int) -> None:
        while self._idle_seconds < timeout:  # counted, because a clock runs on while the process is frozen
            time.sleep(1.0)
            self._idle_seconds += 1
        ray.kill(own_handle)  # Ray would restart a process that only exits


class FilesOnHead(DepotFiles):
    """The replica's part. `claims` registers it with fsspec."""

    def call(self, job: str, method: str, *arguments: Any) -> Any:
        try:
            depot = ray.get_actor(depot_name(job), NAMESPACE)
            return ray.get(getattr(depot, method).remote(*arguments), timeout=_REPLY_TIMEOUT)
        except RayTaskError as error:
            raise error.cause from None
        except GetTimeoutError:
            raise ConnectionError(f"the head has not replied for {_REPLY_TIMEOUT:g} s") from None
        except (RayError, ValueError) as error:
            raise ConnectionError(f"the head's process for snapshots cannot be reached: {reason(error)}") from None


def depot_name(job: str) -> str:
    """Return the name of a job's depot in Ray. `end_replicas_of` finds it by its start."""
    return f"zoray-{job}-snapshots"
