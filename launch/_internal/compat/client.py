"""What a client must know of the coordinators of earlier releases."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import Any

from zoray._core.store.base import Request
from zoray.errors import RunError


def requiring_growth(send: Callable[[Any, Request], bytes]) -> Callable[[Any, Request], bytes]:
    """Let `RunClient._request` refuse `grow` for a coordinator of a release without growth, which would ignore it."""

    @functools.wraps(send)
    def checked(client: Any, request: Request) -> bytes:
        folder = client.folder
        if request.get("grow") and "grow" not in json.loads(send(client, {"path": "/status"})):
            what = f"{folder.name} is in progress under an earlier release of Zoray, whose batch cannot grow."
            run = folder.reference
            advice = f"run `zoray stop {run}`, then `zoray resume {run}` with this release, and scale it again"
            raise RunError(what, where=folder.address, advice=advice)
        return send(client, request)

    return checked
