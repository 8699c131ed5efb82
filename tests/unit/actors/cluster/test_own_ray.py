"""A Ray whose server has closed its port is gone, even if the server's process stays."""

import pickle
import subprocess
import sys

import psutil

from actors.cluster.own_ray import OwnRay

SERVER = "import socket; own = socket.create_server(('127.0.0.1', 0)); print(); input(); own.close(); print(); input()"


def test_a_ray_has_ended_once_its_server_stops_listening(monkeypatch):
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-Suc", SERVER], stdin=pipe, stdout=pipe, bufsize=0) as server:
        monkeypatch.setattr(psutil.Process, "name", lambda process: "gcs_server" * (process.pid == server.pid))
        server.stdout.readline()
        own = OwnRay()
        assert not own.has_ended
        server.stdin.write(b"\n")
        server.stdout.readline()
        assert own.has_ended and not OwnRay().has_ended
        assert not pickle.loads(pickle.dumps(own)).has_ended
        server.kill()
    assert own.has_ended
