"""What the servers of all kinds of models share: the list of models, a size limit, and errors as JSON."""

from __future__ import annotations

from aiohttp import web
from aiohttp.typedefs import Handler

from launch.serving.replies import error_reply, model_card
from launch.serving.request import RequestError

_MAX_REQUEST_BYTES = 4 << 20


def new_application(name: str) -> web.Application:
    """Return a server that lists the model of this name, and has no other route yet."""

    async def models(_: web.Request) -> web.Response:
        return web.json_response({"object": "list", "data": [model_card(name)]})

    app = web.Application(middlewares=[_errors_as_json], client_max_size=_MAX_REQUEST_BYTES)
    app.add_routes([web.get("/v1/models", models)])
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
