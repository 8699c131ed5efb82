"""The routes of `zoray serve`: models, and either completions and chat completions, or `/classify`."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from actors._internal.worker.yielding import serving_request
from launch._internal.serving.classifier import ServedClassifier
from launch._internal.serving.replies import EVENTS, error_reply, event, model_card
from launch._internal.serving.request import RequestError
from launch._internal.serving.served import Pieces, Served

COMPLETIONS = {"/v1/completions": "prompt", "/v1/chat/completions": "messages"}
"""Each route that generates, and the parameter that it needs."""

_MAX_REQUEST_BYTES = 4 << 20


def application(served: Served) -> web.Application:
    """Return the server of a model."""

    async def models(_: web.Request) -> web.Response:
        return web.json_response({"object": "list", "data": [model_card(served.name)]})

    async def model(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if name not in (served.name, served.version):
            raise RequestError(f"There is no model {name!r}, only {served.name!r}.", "model", "model_not_found", 404)
        return web.json_response(model_card(name))

    async def completions(request: web.Request) -> web.StreamResponse:
        body = read_body(request.path, await request.read())
        with serving_request(served.genesis):
            return await _complete(served, request, body)

    app = web.Application(middlewares=[_errors_as_json], client_max_size=_MAX_REQUEST_BYTES)
    app.router.add_get("/v1/models", models)
    if isinstance(served, ServedClassifier):
        app.router.add_post("/classify", served.handle)
    else:
        app.router.add_get("/v1/models/{name:.+}", model)
        app.add_routes(web.post(path, completions) for path in COMPLETIONS)
    return app


@web.middleware
async def _errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except web.HTTPException as error:
        status, body = error_reply(RequestError(f"{request.method} {request.path}: {error.text}", status=error.status))
    except Exception as error:
        status, body = error_reply(error)
    return web.json_response(body, status=status)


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
    thread = ThreadPoolExecutor(max_workers=1)
    try:
        content_type, pieces = await loop.run_in_executor(thread, served.answer, body)
        try:
            return await _send(request, content_type, pieces, thread)
        finally:
            thread.submit(pieces.close)
    finally:
        thread.shutdown(wait=False)  # waiting would block the event loop


async def _send(request: web.Request, content_type: str, pieces: Pieces, thread: Executor) -> web.StreamResponse:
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
