"""The page as one file, and as the routes of a server. It loads nothing from elsewhere."""

from __future__ import annotations

import asyncio
import secrets
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from string import Template

from aiohttp import web

from zoray.errors import ResourceError, ZorayError

Load = Callable[[tuple[str, ...]], Awaitable[bytes]]
"""Returns the page's JSON for the runs that its address names, as in `?run=a&run=b`."""

_HERE = Path(__file__).parent

_FRESH_SECONDS = 2.0
"""Seconds for which all open pages get the same data."""


def document(data: bytes | None = None) -> str:
    """Return the HTML. With the page's JSON, it is complete in itself; without, it asks its server.

    Raises:
        ResourceError: plotly is not installed.
    """
    library = _library()
    files = [*([library] if data else []), _HERE / "charts.js", _HERE / "classes.js", _HERE / "page.js"]
    scripts = [file.read_text("utf-8") for file in files]
    tags = [] if data else ['<script defer src="plotly.js"></script>']
    tags += [f"<script>{script}</script>" for script in scripts]
    return Template((_HERE / "page.html").read_text("utf-8")).substitute(
        hashes=" ".join(f"'sha256-{b64encode(sha256(script.encode()).digest()).decode()}'" for script in scripts),
        style=(_HERE / "page.css").read_text("utf-8"),
        data=(data or b"null").decode().replace("<", "\\u003c"),  # or a text could end its element
        scripts="\n".join(tags),
    )


class Site:
    """Serves the page and its data below `/TOKEN/`. It never calls `load` twice at a time.

    The token is in the path, so that the page's relative links carry it. A cookie would go to all ports of the host.
    """

    def __init__(self, load: Load, token: str) -> None:
        self._load = load
        self._token = token
        self._lock = asyncio.Lock()
        self._recent: dict[tuple[str, ...], tuple[float, bytes]] = {}

    def routes(self) -> list[web.RouteDef]:
        """Return the routes, all of which only read."""
        return [web.get("/{path:.*}", self._reply)]

    async def _reply(self, request: web.Request) -> web.StreamResponse:
        token, slash, name = request.match_info["path"].partition("/")
        require_token(token + slash, f"{self._token}/")
        try:
            if not name:
                return web.Response(text=document(), content_type="text/html")
            if name == "plotly.js":
                return web.FileResponse(_library())
            if name != "page.json":
                raise web.HTTPNotFound
            body = await self._data(tuple(request.query.getall("run", ())))
            return web.Response(body=body, content_type="application/json", headers={"Cache-Control": "no-store"})
        except (ZorayError, OSError) as error:
            raise web.HTTPServiceUnavailable(text=str(error)) from None

    async def _data(self, runs: tuple[str, ...]) -> bytes:
        async with self._lock:
            self._recent = {key: kept for key, kept in self._recent.items() if kept[0] > time.monotonic()}
            if runs not in self._recent:
                body = await self._load(runs)
                self._recent[runs] = (time.monotonic() + _FRESH_SECONDS, body)
            return self._recent[runs][1]


def require_token(given: str, *accepted: str) -> None:
    """Refuse a request with status 403, unless it has given one of the accepted tokens."""
    if not any(secrets.compare_digest(given.encode(errors="replace"), token.encode()) for token in accepted):
        advice = "For a page, open the whole address that `zoray status` or `zoray monitor` prints."
        raise web.HTTPForbidden(text=f"The token is missing or wrong. {advice}")


def _library() -> Path:
    """Return the path of plotly.js, without importing its package."""
    spec = find_spec("plotly")
    if spec is None or spec.origin is None:
        raise ResourceError("The page needs plotly, which is not installed.", advice="run `pip install plotly`")
    return Path(spec.origin).parent / "package_data" / "plotly.min.js"
