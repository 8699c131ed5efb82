"""What a request must pass before the server reads its body: its key, its `Host`, and the number of others."""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from launch.serving.request import RequestError

KEY_VARIABLE = "ZORAY_API_KEY"

_MOST_REQUESTS = 128
"""Requests at a time. Each holds its body, a thread and two files."""


def api_key() -> str:
    """Return the user's key, or a new one. The user's may be empty, and the server then needs none."""
    return os.environ.get(KEY_VARIABLE, secrets.token_hex(16))


def guard(key: str, host: str) -> Any:
    """Return the middleware of a server that listens on a host.

    A web page can have its own name resolve to 127.0.0.1. So a server on loopback refuses other names.
    """
    is_private = _is_loopback(host)
    running = 0

    @web.middleware
    async def checked(request: web.Request, handler: Handler) -> web.StreamResponse:
        nonlocal running
        if is_private and not _is_loopback(request.url.host or ""):
            raise RequestError("The header Host is not this machine. Use 127.0.0.1, or give --host.", status=403)
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if key and not secrets.compare_digest(given, f"Bearer {key}".encode()):
            what = "The API key is missing or wrong. Send the one that `zoray serve` has printed, as a Bearer token."
            raise RequestError(what, code="invalid_api_key", status=401)
        if running >= _MOST_REQUESTS:
            raise RequestError(f"The server is at work on {running} requests. Try again later.", status=429)
        running += 1
        try:
            return await handler(request)
        finally:
            running -= 1

    return checked


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host.rstrip(".") == "localhost"
