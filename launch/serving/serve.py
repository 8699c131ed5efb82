"""`zoray serve`: an OpenAI-compatible server with the newest weights of a run, also while it goes on.

Its routes are those for models, and either completions and chat completions, or `/classify`.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
from collections.abc import Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.replica.yielding import serving_request
from launch.serving.classify import ServedClassifier
from launch.serving.guard import KEY_VARIABLE, api_key, guard
from launch.serving.replies import EVENTS, error_reply, event, model_card
from launch.serving.request import RequestError
from launch.serving.served import Pieces, Served, VllmServedModel
from launch.terminal.console import plain_console
from zoray.errors import LedgerError, ResourceError
from zoray.run.folder import RunFolder
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask

_POLL_SECONDS = 1.0
"""Seconds between two reads of the run's ledger."""


COMPLETIONS = {"/v1/completions": "prompt", "/v1/chat/completions": "messages"}
"""Each route that generates, and the parameter that it needs."""

_MAX_REQUEST_BYTES = 4 << 20


def serve(run: str, host: str, port: int, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Serve a run until Ctrl-C.

    Raises:
        RunError: There is no such run.
        ResourceError: The port is taken, or the host is not this machine.
    """
    _listen(host, port).close()  # report a wrong address before the model is loaded
    config = RunFolder.find(run, output_dir).config(list(overrides))
    task = config.task
    served_class = VllmServedModel if task.engine_name == "vllm" else Served
    if isinstance(task, ClassificationTask) or type(task) is LabelWordsTask:
        served_class = ServedClassifier
    plain_console().print(f"loading the model of {run} with its updates")  # it can take a minute on busy CPUs
    with closing(served_class(run, output_dir, overrides)) as served:
        asyncio.run(_serve(served, host, _listen(host, port)))


def _listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, OverflowError) as error:
        what = f"Port {port} of {host} cannot be used: {getattr(error, 'strerror', error)}."
        advice = "choose another port, or 0 for any free one; the host is an address of this machine"
        raise ResourceError(what, where="--host, --port", advice=advice) from error


async def _serve(served: Served, host: str, listener: socket.socket) -> None:
    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    route = "/v1" if served.generates else "/classify"
    key = api_key()
    # A handler is canceled when its client leaves, and with it the work.
    app = application(served, key, host)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0, handler_cancellation=True)
    await runner.setup()
    following = asyncio.create_task(_follow(served))
    following.add_done_callback(lambda _: stopped.set())
    try:
        await web.SockSite(runner, listener).start()
        address = f"[{host}]" if ":" in host else host
        if KEY_VARIABLE not in os.environ:
            plain_console().print(f"API key: {key}")
        plain_console().print(f"{served.version}: http://{address}:{listener.getsockname()[1]}{route} (Ctrl-C ends it)")
        await stopped.wait()
    finally:
        following.cancel()
        await runner.cleanup()
    with suppress(asyncio.CancelledError):
        await following  # raises what has ended it


async def _follow(served: Served) -> None:
    """Apply the run's new commits, until canceled."""
    last_warning = ""
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        try:
            await asyncio.to_thread(served.follow)
        except LedgerError as error:  # the storage may be back in a moment
            if str(error) != last_warning:
                last_warning = str(error)
                plain_console().print(f"warning: {served.version} stays, because the ledger cannot be read: {error}")


def application(served: Served, key: str, host: str) -> web.Application:
    """Return the server of a model. An empty key lets everybody in."""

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

    app = web.Application(middlewares=[_errors_as_json, guard(key, host)], client_max_size=_MAX_REQUEST_BYTES)
    app.router.add_get("/v1/models", models)
    if isinstance(served, ServedClassifier):
        app.router.add_post("/classify", served.handle)
    if served.generates:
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
    # A thread of its own: in a shared pool, waiting requests would take the threads of the one that is being served.
    thread = ThreadPoolExecutor(max_workers=1)
    answered = thread.submit(served.answer, body)
    try:
        content_type, pieces = await asyncio.wrap_future(answered)
        return await _send(request, content_type, pieces, thread)
    finally:
        thread.submit(lambda: answered.result()[1].close())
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
