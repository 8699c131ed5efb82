"""A proxy before Ray's dashboard that behaves as a bad link does."""

from __future__ import annotations

from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from threading import Thread
from typing import Self


class BadLink(ThreadingHTTPServer):
    """Drops every tenth request, and cuts every reply after `longest` bytes. It also wants a cookie, if one is given.

    A dropped request gets a 502 or a closed connection, in turns. The reply to each job's first submission is lost too.

    Attributes:
        replies: The path of each forwarded request, and the bytes that were sent of its reply.
        cuts: Number of replies that were cut.
    """

    def __init__(self, target: str, longest: int, cookie: str | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.target = target
        self.longest = longest
        self.cookie = cookie
        self.numbers = count(1)
        self.submissions: set[bytes] = set()
        self.replies: list[tuple[str, int]] = []
        self.cuts = 0

    def __enter__(self) -> Self:
        Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *raised: object) -> None:
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: BadLink

    def do_GET(self) -> None:
        link = self.server
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        number = next(link.numbers)
        if self.headers["Cookie"] != link.cookie:
            self.send_error(401)
        elif number % 20 == 0:
            self.send_error(502)
        elif number % 10:
            self._forward(body)

    do_POST = do_PUT = do_DELETE = do_GET

    def _forward(self, body: bytes) -> None:
        link = self.server
        with closing(HTTPConnection(link.target)) as connection:
            connection.request(self.command, self.path, body or None, dict(self.headers))
            response = connection.getresponse()
            content = response.read()
        if (self.command, self.path) == ("POST", "/api/jobs/") and body not in link.submissions:
            link.submissions.add(body)
            return
        link.cuts += len(content) > link.longest
        link.replies.append((self.path, min(len(content), link.longest)))
        with suppress(ConnectionError):
            self.send_response(response.status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content[: link.longest])

    def log_message(self, *_: object) -> None:
        pass
