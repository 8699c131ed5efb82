"""A stand-in for the job server of Ray's head."""

from __future__ import annotations

import io
import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.parse import parse_qsl


class Head(HTTPServer):
    """Replies to requests such as "GET job/logs", from `replies`. A number is an HTTP error; bytes are no HTTP."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.replies: dict[str, Any] = {}
        self.files: dict[str, bytes] = {}  # Ray's logs
        self.commands: list[str] = []


class Handler(BaseHTTPRequestHandler):
    server: Head

    def do_GET(self) -> None:
        query = dict(parse_qsl(self.path.partition("?")[2]))
        if query.get("filename") in self.server.files:
            lines = io.BytesIO(self.server.files[query["filename"]]).readlines()
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"".join(lines if query["lines"] == "-1" else lines[-int(query["lines"]) :]))
            return
        if self.command == "POST":
            self.server.commands.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["entrypoint"])
        reply = self.server.replies.get(f"{self.command} {self.path.removeprefix('/api/jobs/')}", 404)
        if isinstance(reply, bytes):
            self.wfile.write(reply)
            return
        self.send_response(reply if isinstance(reply, int) else 200)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    do_POST = do_DELETE = do_GET
