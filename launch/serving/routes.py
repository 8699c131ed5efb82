"""The routes of `zoray serve`: models, completions and chat completions."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

from aiohttp import web

from actors.worker.yielding import serving_request
from launch.serving._app import new_application
from launch.serving.replies import EVENTS, error_reply, event, model_card
from launch.serving.request import RequestError
from launch.serving.served import Pieces, Served

COMPLETIONS = {"/v1/completions": "prompt", "/v1/chat/completions": "messages"}
"""Each route that generates, and the parameter that it needs."""


def application(served: Served) -> web.Application:
    """Return the server of a model."""

    async def model(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if name not in (served.name, served.version):
            raise RequestError(f"There is no model {name!r}, only {served.name!r}.", "model", "model_not_found", 404)
        return web.json_response(model_card(name))

    async def completions(request: web.Request) -> web.StreamResponse:
        body = read_body(request.path, await request.read())
        with serving_request(served.genesis):
            return await _complete(served, request, body)

    app = new_application(served.name)
    app.add_routes([web.get("/v1/models/{name:.+}", model)])
    app.add_routes(web.post(path, completions) for path in COMPLETIONS)
    return app


def read_body(path: str, content: bytes) -> dict[str, Any]:
    """Return the JSON object of a request to one of `COMPLETIONS`.

    Raises:
        RequestError: The body is no JSON object, or lacks what the route needs.
    """
    try:
        body = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise RequestError(f"The request is not JSON: {error}.") from error
    if not isinstance(body, dict) or body.get(COMPLETIONS[path]) is None:
        raise RequestError(f"The request must be a JSON object with `{COMPLETIONS[path]}`.", COMPLETIONS[path])
    return body


async def _complete(served: Served, request: web.Request, body: dict[str, Any]) -> web.StreamResponse:
    loop = asyncio.get_running_loop()
    # A thread of its own: in a shared pool, waiting requests would take the threads of the one that is being served.
    with closing(_RequestThread()) as thread:
        content_type, pieces = await loop.run_in_executor(thread, served.answer, body)
        try:
            return await _send(request, content_type, pieces, thread)
        finally:
            thread.submit(pieces.close)


async def _send(request: web.Request, content_type: str, pieces: Pieces, thread: _RequestThread) -> web.StreamResponse:
    """Send the pieces as they come. The status waits for the first, so an error before it gets its own."""
    loop = asyncio.get_running_loop()
    response = web.StreamResponse(headers={"Content-Type": content_type, "Cache-Control": "no-cache"})
    try:
        while request.transport is not None:  # None once the client has left
            piece = await loop.run_in_executor(thread, next, pieces, None)
            if piece is None:
                break
            if piece:
                await response.prepare(request)
                await response.write(piece)
    except Exception as error:
        if request.transport is None or request.transport.is_closing():
            return response
        if not response.prepared:
            raise
        if content_type.startswith(EVENTS):
            with suppress(ConnectionError):
                await response.write(event(error_reply(error)[1]))
    return response


class _RequestThread(ThreadPoolExecutor):
    """Runs calls one after the other. Closing it does not wait for them, which would block the event loop."""

    def __init__(self) -> None:
        super().__init__(max_workers=1)

    def close(self) -> None:
        self.shutdown(wait=False)
