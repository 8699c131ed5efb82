"""All that the simulation replaces in Zoray and Ray. No source file knows that it is simulated."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, lru_cache
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING

import pytest
import ray
import ray.autoscaler.sdk

from actors.cluster import autoscaler, heartbeats, machines, pool, server
from actors.coordinator import coordinator, loop, opening
from actors.metrics.frontend import Frontend
from actors.protocol import planner, state_machine
from actors.storage.routes import SnapshotRoutes
from tests.support.simulation.cluster import HEAD
from tests.support.simulation.guests import Reception
from tests.support.simulation.process import WatchedLoop
from tests.support.simulation.store import Keeper
from tests.support.simulation.transport import SimulatedTransport
from zoray.run import folder

if TYPE_CHECKING:
    from tests.support.simulation.simulator import Simulation

_GC = ("set_threshold", "get_freeze_count", "freeze", "unfreeze")

_read_request = lru_cache(4096)(server.read_request)  # validating each `Load` anew would be slow


class _Absent:
    """Something on which no decision depends. Its methods do nothing."""

    def __init__(self, *_: object) -> None:
        pass

    def __getattr__(self, name: str):
        return lambda *_, **__: 0


async def _serve_nothing(frontend: Frontend, last_url: str) -> None:
    frontend.write_state("starting")


@cache
def _readers_of_time() -> list[ModuleType]:
    """Return the modules that get the virtual clock. Other tests' threads, in the same process, keep the real one."""
    ours = (module for name, module in sys.modules.items() if name.startswith(("actors.", "launch.joining.")))
    return [module for module in list(ours) if vars(module).get("time") is time]


@contextmanager
def simulated(world: Simulation) -> Iterator[None]:
    cluster = world.cluster
    clock = SimpleNamespace(**{**vars(time), "monotonic": lambda: world.now, "time": lambda: world.now})
    seams = [
        # Time and chance.
        *((module, "time", clock) for module in _readers_of_time()),
        (opening, "secrets", SimpleNamespace(token_hex=lambda size: world.rng.randbytes(size).hex())),
        # Faults between the actions.
        (coordinator, "TrainingLoop", WatchedLoop),
        # Ray.
        (ray, "nodes", cluster.nodes),
        (ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: HEAD)),
        (ray.autoscaler.sdk, "request_resources", cluster.request_resources),
        (machines, "free_by_machine", cluster.free_by_machine),
        (machines, "placement_group_table", dict),
        (machines, "draining_nodes", cluster.draining_nodes),
        (autoscaler, "draining_nodes", cluster.draining_nodes),
        (heartbeats, "channel_to", cluster.channel_to),
        (pool, "ForkServers", _Absent),
        (coordinator, "RayTransport", SimulatedTransport),
        # The store.
        (folder, "open_store", lambda path: asyncio.get_running_loop().store),
        (coordinator, "Keeper", Keeper),
        (coordinator, "RoutesOnRay", lambda *_: SnapshotRoutes()),
        (opening, "Reception", Reception),
        # The model.
        (opening, "protocol_settings", lambda *_: world.problem.settings),
        # What would only take time.
        (loop, "gc", SimpleNamespace(**dict.fromkeys(_GC, lambda *_: 0), get_threshold=tuple)),
        (coordinator, "Exporter", _Absent),
        (Frontend, "serve", _serve_nothing),
        (server, "read_request", _read_request),
    ]
    seams.append((planner, "_give_trials", world.work.counting_trials(planner._give_trials)))
    if world.reviews_rarely:
        seams.append((state_machine, "_REVIEWS", 1))
    with pytest.MonkeyPatch.context() as patch:
        for place, name, value in seams:
            patch.setattr(place, name, value)
        yield
