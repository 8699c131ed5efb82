"""Old functions of `launch`, to which only the table of old names (`zoray.compat.aliases`) refers.

Programs written for release 0.2.0 put a served model into an `http.server` of their own.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import closing
from http.server import BaseHTTPRequestHandler
from itertools import chain
from typing import Any

import typer

from actors._internal.worker.yielding import serving_request
from launch._internal.commands.cluster import download, logs, render, submit, upload
from launch._internal.kubernetes import pod_commands
from launch._internal.serving.replies import JSON, error_reply, model_card
from launch._internal.serving.request import RequestError
from launch._internal.serving.serve import COMPLETIONS, read_body
from launch._internal.serving.served import Served


def add_commands(app: typer.Typer) -> None:
    """Add the commands for clusters to a program of your own, and the hidden ones that pods run."""
    for command in (submit, logs, render, upload, download):
        app.command()(command)
    app.add_typer(pod_commands.app, name="pod", hidden=True)


def handler_for(served: Served) -> type[BaseHTTPRequestHandler]:
    """Return a handler of models, completions and chat completions. New programs use `serve.application`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path == "/v1/models":
                self._send_json(200, {"object": "list", "data": [model_card(served.name)]})
            else:
                self._send_json(*error_reply(RequestError(f"There is no {self.path}.", status=404)))

        def do_POST(self) -> None:
            content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with serving_request(served.genesis):
                try:
                    if self.path not in COMPLETIONS:
                        raise RequestError(f"There is no {self.path}.", status=404)
                    kind, pieces = served.answer(read_body(self.path, content))
                    first = next(filter(None, pieces))
                except Exception as error:
                    self._send_json(*error_reply(error))
                    return
                with closing(pieces):
                    self._send(200, kind, chain([first], pieces))

        def _send_json(self, status: int, value: Any) -> None:
            self._send(status, JSON, [json.dumps(value).encode()])

        def _send(self, status: int, kind: str, pieces: Iterable[bytes]) -> None:
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.end_headers()  # the reply ends with the connection
            self.wfile.writelines(pieces)

        def log_message(self, format: str, *args: Any) -> None:
            """Log nothing."""

    return Handler
