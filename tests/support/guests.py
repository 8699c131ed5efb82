"""A guest that works on a run of the integration tests."""

import asyncio
import threading
from contextlib import contextmanager
from types import SimpleNamespace

from actors.cluster.ray_transport import RayTransport
from actors.guests.host import GuestHost
from actors.metrics.status import Progress
from launch.joining.terms import Offer, accept, on_machines
from tests.support.ray_runs import until
from zoray.errors import ZorayError


@contextmanager
def guest(folder, pool, name, **options):
    """Yield a host at work. Its `error` is set once it has ended with one."""
    offer = Offer(name=name, **options)
    log = SimpleNamespace(progress=Progress(0, 0), say=print, warn=print)
    host = GuestHost(folder.store, on_machines(accept(folder, offer), offer, 0), name, RayTransport(pool, log), print)
    host.error = None

    def work():
        try:
            asyncio.run(host.run())
        except ZorayError as error:
            host.error = error

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield host
    finally:
        host.leave("the test is over")
        thread.join()


async def without_own_replica(coordinator):
    """Leave the work to guests, which would otherwise get none of such short steps."""
    await until(lambda: any(place.phase.value == "active" for place in coordinator.fleet.members.guests.values()))
    coordinator.fleet.members.left_to_guests = frozenset({""})
    coordinator.fleet.end("r0", "the test says so", fault=False)
