"""`zoray train` joins Ray itself. Given the dashboard's address, it says so at once."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from launch.cli import app
from launch.runtime import cluster
from zoray.errors import ConfigError, ResourceError

REPLIES = {
    "the dashboard": (b'HTTP/1.1 200 OK\r\nServer: nginx\r\n\r\n{"version": "4", "ray_version": "2.60.0"}', True),
    "with a token": (b"HTTP/1.1 401 Unauthorized\r\nServer: Python/3.11 aiohttp/3.14\r\n\r\n", True),
    "gRPC": (b"\0\0\0\4\0\0\0\0\0", False),
    "gRPC behind a service mesh": (b"HTTP/1.1 503 Service Unavailable\r\nServer: envoy\r\n\r\n", False),
}


@pytest.mark.parametrize(("reply", "is_refused"), REPLIES.values(), ids=REPLIES)
def test_the_dashboards_port_is_known_by_its_reply(reply, is_refused, monkeypatch):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(reply)

    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr(cluster, "_set_environment", lambda: None)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setenv("RAY_ADDRESS", f"127.0.0.1:{server.server_port}")
        if is_refused:
            with pytest.raises(ResourceError, match="zoray submit"):
                cluster.connect()
        else:
            assert not cluster.connect()


@pytest.mark.parametrize("words", [["--address", "head:8265"], ["--address=head:8265"]])
def test_train_with_an_address_names_submit(words):
    with pytest.raises(ConfigError, match="zoray submit"):
        app(["train", "run.yaml", *words], standalone_mode=False)
