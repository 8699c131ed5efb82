"""An OpenAI-compatible server on loopback that sends given replies, for `llm_judge`."""

import json
from collections import defaultdict
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from zoray.rewards.judge_server import _Load


@contextmanager
def mock_server(monkeypatch, replies, models=("only",)):
    """Let a server send these texts, statuses or arguments of `reply`, or those of a function. Yield its requests."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.reply(200, {"data": [{"id": name} for name in models] or None})

        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append((self.path, self.headers["Authorization"], body))
            reply = replies(body) if callable(replies) else replies.pop(0)
            if isinstance(reply, int):
                self.reply(reply, {"error": self.headers["Authorization"]})
            elif isinstance(reply, tuple):
                self.reply(*reply)
            else:
                self.reply(200, {"choices": [{"message": {"content": reply}}]})

        def reply(self, status, body, retry_after=None):
            self.send_response(status)
            if retry_after:
                self.send_header("Retry-After", retry_after)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        use_server(monkeypatch, f"http://127.0.0.1:{server.server_port}/v1")
        yield requests
        server.shutdown()


def use_server(monkeypatch, url):
    monkeypatch.setenv("ZORAY_JUDGE_URL", url)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.delenv("ZORAY_JUDGE_MODEL", raising=False)
    monkeypatch.setattr("zoray.rewards.judge_server._BACKOFF", 0)
    monkeypatch.setattr("zoray.rewards.judge._models", {})
    monkeypatch.setattr("zoray.rewards.judge._without_temperature", set())
    monkeypatch.setattr("zoray.rewards.judge._without_schema", set())
    monkeypatch.setattr("zoray.rewards.judge._with_schema", set())
    monkeypatch.setattr("zoray.rewards.judge._known_whole", {})
    monkeypatch.setattr("zoray.rewards.judge_server._loads", defaultdict(_Load))
