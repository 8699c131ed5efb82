"""A proxy in front of the S3 server, which counts requests and makes them fail."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials


@dataclass
class Reply:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


def error(status: int, code: str) -> Reply:
    return Reply(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())


@dataclass
class Request:
    """A client's request to the server on `port`. The names of its headers are in lower case."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    port: int

    def forward(self) -> Reply:
        with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(self.method, self.path, self.body, self.headers)
            reply = connection.getresponse()
            return Reply(reply.status, reply.read(), {name.lower(): value for name, value in reply.getheaders()})

    def signed_again(self) -> Request:
        """Return the request with a signature that fits it after a change."""
        request = AWSRequest(self.method, f"http://{self.headers['host']}{self.path}", self.headers, self.body)
        S3SigV4Auth(Credentials("test", "test"), "s3", "us-east-1").add_auth(request)
        return Request(self.method, self.path, dict(request.headers), self.body, self.port)


class Proxy(ThreadingHTTPServer):
    """Hands each request to `rule`, which returns the reply, or None to close the connection without one."""

    request_queue_size = 128

    def __init__(self, upstream: int, address: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        super().__init__(address, _Handler)
        self.upstream = upstream
        self.rule: Callable[[Request], Reply | None] = Request.forward
        self.requests: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client has given up, or was killed
            super().handle()

    def do_GET(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items() if name.lower() != "expect"}
        body = self.rfile.read(int(headers.get("content-length", 0)))
        self.server.requests.append(f"{self.command} {self.path}")
        reply = self.server.rule(Request(self.command, self.path, headers, body, self.server.upstream))
        if reply is None:
            self.close_connection = True
            return
        self.send_response_only(reply.status)
        for name, value in {"content-length": str(len(reply.body)), **reply.headers}.items():
            if name not in ("transfer-encoding", "connection"):
                self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(reply.body)

    do_PUT = do_POST = do_HEAD = do_DELETE = do_GET


@contextmanager
def serving(proxy: Proxy) -> Iterator[Proxy]:
    with proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
