"""The server of `zoray monitor`, in a thread of its own."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Thread

from aiohttp import web

from actors.metrics.page.site import Site
from zoray.errors import ResourceError


@contextmanager
def serving(load: Callable[[Sequence[str]], bytes], port: int = 0, more: Sequence[web.RouteDef] = ()) -> Iterator[str]:
    """Serve pages on loopback during the block, and yield their address, which has a new token.

    Args:
        load: Function that returns the page's JSON for the names of runs.
        more: Further routes, which need no token.

    Raises:
        ResourceError: The port is taken.
    """
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        advice = "choose another port, or 0 for any free one"
        raise ResourceError(f"Port {port} is in use, or not allowed.", where="--page-port", advice=advice) from error
    token = secrets.token_hex(16)
    app = web.Application()
    app.add_routes([*more, *Site(lambda names: asyncio.to_thread(load, names), token).routes()])
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
    loop = asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever, name="pages", daemon=True)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(runner.setup(), loop).result()
        asyncio.run_coroutine_threadsafe(web.SockSite(runner, listener).start(), loop).result()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/{token}/"
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
