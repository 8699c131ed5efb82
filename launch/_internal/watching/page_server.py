"""The server of `zoray monitor`, in a thread of its own."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Thread

from aiohttp import web

from actors._internal.reporting.page.site import Site
from zoray.errors import ResourceError


@contextmanager
def serving(load: Callable[[Sequence[str]], bytes], port: int = 0, more: Sequence[web.RouteDef] = ()) -> Iterator[str]:
    """Serve pages on loopback during the block, and yield their address.

    Args:
        load: Function that returns the page's JSON for the names of runs.
        more: Further routes.

    Raises:
        ResourceError: The port is taken.
    """
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        advice = "choose another port, or 0 for any free one"
        raise ResourceError(f"Port {port} is in use, or not allowed.", where="--page-port", advice=advice) from error
    app = web.Application()
    app.add_routes([*Site(lambda names: asyncio.to_thread(load, names)).routes(), *more])
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
    loop = asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever, name="pages", daemon=True)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(runner.setup(), loop).result()
        asyncio.run_coroutine_threadsafe(web.SockSite(runner, listener).start(), loop).result()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
