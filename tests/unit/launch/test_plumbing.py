"""What Zoray needs of the libraries that read sizes, write JSON and send requests."""

import json
import math
import ssl
import subprocess
from datetime import date
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from launch.kubernetes.api import RunObjects
from launch.preparing.plan import _bytes
from launch.results.tables import WRITERS
from zoray.errors import ConfigError, ResourceError
from zoray.run_file.yaml12 import read_document


def test_an_amount_of_memory_is_read_whole_or_refused():
    assert [_bytes(text, "option") for text in ("80GiB", "1.5 gb", "2T")] == [80 << 30, 15 * 10**8, 2 * 10**12]
    for text in ("1,5GiB", "8GiB or more", "80Gi", "-1GiB", ""):
        with pytest.raises(ConfigError, match="80GiB"):
            _bytes(text, "option")


def test_json_lines_have_null_for_nan_and_keep_all_else(tmp_path):
    row = {"a": [math.nan, {"b": -math.inf}], "text": "NaN é \udce9", "day": date(2026, 1, 31), "id": 2**70}
    WRITERS[".jsonl"](tmp_path / "rows", None, [([row], {})])
    assert json.loads((tmp_path / "rows").read_text()) == row | {"a": [None, {"b": None}], "day": "2026-01-31"}


@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_line_ends_change_no_value_and_no_line_of_a_run_file(tmp_path, end):
    (tmp_path / "run.yaml").write_bytes('a: |\n  x\n  y\nb: "x\n  y"\nc: 1\n'.replace("\n", end).encode())
    document = read_document(tmp_path / "run.yaml")
    assert (document.data, document.lines["c",]) == ({"a": "x\ny\n", "b": "x y", "c": 1}, 6)


@pytest.mark.slow
def test_a_pod_asks_the_api_server_directly_and_checks_its_certificate(tmp_path, monkeypatch):
    requests = []

    class Api(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            requests.append((self.command, self.headers["Authorization"], self.headers["Content-Type"], body))
            self.send_response(404 if "/jobs/" in self.path else 403 if "/secrets/" in self.path else 200)
            self.end_headers()
            self.wfile.write(b'{"spec": {"replicas": 3}}')

        do_PATCH = do_GET

    def certify():
        command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out ca.crt -subj /CN=api -addext"
        subprocess.run([*command.split(), "subjectAltName=IP:127.0.0.1"], cwd=tmp_path, check=True, capture_output=True)

    certify()
    (tmp_path / "namespace").write_text("default")
    (tmp_path / "token").write_text("secret")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "ca.crt", tmp_path / "key")
    with HTTPServer(("127.0.0.1", 0), Api) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        monkeypatch.setattr("launch.kubernetes.api._ACCOUNT", tmp_path)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{server.server_port}")  # which is no proxy
        monkeypatch.setenv("no_proxy", "other")
        objects = RunObjects("run")
        assert objects.workers() == 3 and objects.job_has_ended()
        objects.scale_workers(2)
        assert requests[-1] == ("PATCH", "Bearer secret", "application/merge-patch+json", b'{"spec": {"replicas": 2}}')
        with pytest.raises(ResourceError, match="403"):
            objects.read_secret()
        certify()
        with pytest.raises(ResourceError, match="certificate verify failed"):
            objects.workers()
        server.shutdown()
