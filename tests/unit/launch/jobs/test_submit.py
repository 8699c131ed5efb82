"""What `zoray submit` sends arrives as it was, and an address that is wrong is an error at once."""

from __future__ import annotations

import socket
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.request import proxy_bypass

import pytest

from launch.jobs.job_client import FOLDER_KEY, JobServer
from launch.jobs.submit import resume
from zoray.errors import ResourceError


@pytest.mark.parametrize("name", ["$HOME `id` $(id)", 'a "b" it\'s \\n', "a: b #c", "läufe 😀"])
def test_the_folder_of_the_runs_stays_text(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def words(command: str) -> list[str]:
        script = f'zoray() {{ printf "%s\\n" "$@"; }}; {command}'
        return subprocess.run(script, shell=True, capture_output=True, text=True, check=True).stdout.splitlines()

    sent = list[str]()
    monkeypatch.setattr("launch.jobs.submit.code_at_head", lambda *_: None)
    monkeypatch.setattr(JobServer, "history", lambda _: [])
    monkeypatch.setattr("launch.jobs.submit._start", lambda server, command, *_: sent.append(command))
    resume("a", [], "head:8265", output_dir=name, working_dir=Path("code"))
    assert words(sent[0].removeprefix("exec ")) == ["resume", f"{name}/a"]


@pytest.mark.parametrize(("run", "working_dir"), [("far", None), ("runs/far", None), ("far", Path("code"))])
def test_a_run_is_resumed_where_it_is(run: str, working_dir: Path | None, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = list[Any]()
    monkeypatch.setattr("launch.jobs.submit.code_at_head", lambda *_: None)
    job = {"status": "FAILED", "metadata": {FOLDER_KEY: "runs/far"}}
    monkeypatch.setattr(JobServer, "history", lambda _: [("far", job)])
    monkeypatch.setattr(JobServer, "submit", lambda _, *job: sent.append(job))
    monkeypatch.setattr("launch.jobs.submit.print_output", lambda *_: None)
    resume(run, ["max_steps=9"], "head:8265", working_dir=working_dir)
    ((found, metadata, environment),) = sent
    assert (found, metadata[FOLDER_KEY]) == ("exec zoray resume runs/far max_steps=9", "runs/far")
    assert environment.get("working_dir") == (working_dir and str(working_dir))


def test_an_address_where_nobody_answers_is_an_error_at_the_first_attempt(connections) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        with pytest.raises(ResourceError, match="does not answer") as raised:
            JobServer(f"127.0.0.1:{silent.getsockname()[1]}").runs()
        assert connections.count(silent.getsockname()) == 1
    assert len(str(raised.value).splitlines()) == 3


@pytest.mark.slow
def test_a_proxy_is_not_asked_for_a_machine_of_the_local_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "example.org")

    class Jobs(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"[]")

    with ThreadingHTTPServer(("127.0.0.1", 0), Jobs) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            assert JobServer(f"127.0.0.1:{server.server_port}").runs() == {}
        finally:
            server.shutdown()
    assert proxy_bypass("example.org") and not proxy_bypass("ray.example.com")


def test_the_token_of_this_machine_is_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_AUTH_TOKEN", raising=False)
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "token"))
    assert JobServer("head:8265").headers == {}
    (tmp_path / "token").write_text("secret\n")
    assert JobServer("head:8265").headers == {"Authorization": "Bearer secret"}
