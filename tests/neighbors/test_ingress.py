"""nginx in front of a real Ray with a token: a redirect, an own certificate, a login, a prefix and a limit on sizes."""

import base64
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from launch.jobs.job_client import JobServer
from tests.neighbors.servers import MARKS, apart, of_debian, serve
from zoray.errors import ZorayError

pytestmark = MARKS

NGINX = """user root; daemon off; pid nginx.pid; events {}
http {
  access_log off; client_body_temp_path body; proxy_temp_path proxy;
  server { listen 127.0.0.1:8080; return 301 https://localhost:8443$request_uri; }
  server {
    listen 127.0.0.1:8443 ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem;
    auth_basic ray; auth_basic_user_file users;
    location /ray/ { proxy_set_header Authorization ""; proxy_pass http://127.0.0.1:8265/; }
  }
}"""


@pytest.fixture
def nginx():
    of_debian(["nginx", "openssl"], "nginx-light openssl")


@apart
def test_a_job_passes_and_each_error_names_its_cause(nginx, tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    of_ray = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)  # tmp_path is too long for Ray's sockets
    request.addfinalizer(of_ray.cleanup)
    monkeypatch.setenv("RAY_TMPDIR", of_ray.name)
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE", "RAY_JOB_HEADERS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN", "right")
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # Ray then takes loopback as its address
    key = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem -out cert.pem"
    subprocess.run(f"openssl req {key} -subj /CN=localhost -addext subjectAltName=DNS:localhost".split(), check=True)
    Path("users").write_text("me:{PLAIN}word\n")
    Path("nginx.conf").write_text(NGINX)
    ray = shutil.which("ray", path=Path(sys.executable).parent)
    options = """--block --head --num-cpus=0 --object-store-memory=100000000 --resources='{"TPU": 0}'"""
    serve(f"{ray} start {options}", "http://127.0.0.1:8265/api/gcs_healthz", tmp_path)
    serve(f"nginx -p {tmp_path} -e error.log -c nginx.conf", "https://localhost:8443", tmp_path, verify="cert.pem")
    Path("code").mkdir()
    Path("code/text").write_text("it has arrived\n")

    def submit():
        server = JobServer("localhost:8080/ray")
        return list(server.follow(server.submit("cat text", {}, {"working_dir": "code"})))

    with pytest.raises(ZorayError, match="SSL_CERT_FILE"):
        submit()
    monkeypatch.setenv("SSL_CERT_FILE", "cert.pem")
    with pytest.raises(ZorayError, match="A proxy in front of Ray refuses"):
        submit()
    monkeypatch.setenv(
        "RAY_JOB_HEADERS", json.dumps({"Authorization": f"Basic {base64.b64encode(b'me:word').decode()}"})
    )
    assert submit() == ["it has arrived"]
    Path("code/large").write_bytes(os.urandom(2 << 20))
    with pytest.raises(ZorayError, match="client_max_body_size"):
        submit()
    monkeypatch.setenv("RAY_AUTH_TOKEN", "wrong")
    with pytest.raises(ZorayError, match="The cluster refuses this token"):
        submit()
