"""Weights arrive in the background, from a hub on loopback that sends half of a file and then waits."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import Mock

import psutil
import pytest

from tests.support.configs import model_config
from zoray.errors import ResourceError
from zoray.model.weights.download import downloading
from zoray.model.weights.source import find, load_tokenizer, model_file, read_config, weight_files
from zoray.system import pulse
from zoray.system.progress import progress, share_in

pytestmark = pytest.mark.slow

COMMIT = "a" * 40
HALF = 10 << 20  # the hub's client writes pieces of this size
FILES = {
    "config.json": b"{}",
    "model.safetensors.index.json": json.dumps({"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}).encode(),
    "1.safetensors": b"small",
    "2.safetensors": bytes(2 * HALF),
    "pytorch_model.bin": b"the same weights in another format",
}


class Hub(BaseHTTPRequestHandler):
    def do_HEAD(self):
        if self.server.refusals and self.requestline.startswith(self.server.refused):
            status, headers = self.server.refusals.pop()
            self.send_response(status)
            for header in {"Content-Length": 0, **headers}.items():
                self.send_header(*header)
            self.end_headers()
            return b""
        content = FILES.get(self.path.rpartition("/")[2], b"")
        self.send_response(200 if content else 404)
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", hashlib.sha256(content).hexdigest())
        self.send_header("Content-Length", len(content))
        if not content:
            self.send_header("X-Error-Code", "EntryNotFound")
        self.end_headers()
        return content

    def do_GET(self):
        content = self.do_HEAD()
        self.wfile.write(content[:HALF])
        if len(content) > HALF:
            self.server.has_begun.set()
            self.server.may_end.wait(120)
            self.wfile.write(content[HALF:])


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.refusals = []
        server.refused = ("GET /some", "HEAD /some")
        server.has_begun = threading.Event()
        server.may_end = threading.Event()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
        monkeypatch.setattr("zoray.model.weights.source._confirmed", {("some/model", COMMIT)})
        monkeypatch.setattr("zoray.system.progress._PROGRESS_SECONDS", 0.0)
        yield server
        server.may_end.set()
        server.shutdown()


def test_a_download_begins_unasked_ends_with_its_block_and_shows_a_share(hub, tmp_path, monkeypatch):
    keys = model_config("some/model", revision=COMMIT).model_keys
    others = psutil.Process().children()
    with downloading(keys):
        assert hub.has_begun.wait(120)
    assert set(psutil.Process().children()) <= set(others)
    assert not list(tmp_path.glob("*/blobs/*.incomplete"))

    class EndAtHalf(logging.Handler):
        def emit(self, record):
            if share_in(record.getMessage(), "downloading the model") == 0.5:
                hub.may_end.set()

    monkeypatch.setattr(progress, "handlers", [EndAtHalf()])
    with downloading(keys) as wait:
        wait()
    assert hub.may_end.is_set()
    arrived = {path.name: path.read_bytes() for path in tmp_path.glob(f"*/snapshots/{COMMIT}/*")}
    assert arrived == {name: content for name, content in FILES.items() if name != "pytorch_model.bin"}
    with downloading(keys):
        assert set(psutil.Process().children()) <= set(others)


@pytest.fixture
def sleeps(hub, monkeypatch):
    """Whether each sleep of the hub's client in this process has counted as progress."""
    counted = []
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    template = os.environ["HF_ENDPOINT"] + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", os.environ["HF_ENDPOINT"])
    monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", template)
    monkeypatch.setattr(pulse, "_waits_until", 0.0)
    monkeypatch.setattr(time, "sleep", lambda seconds: counted.append(pulse._waits_until >= time.monotonic() + seconds))
    return counted


def test_the_wait_after_a_429_counts_as_progress(hub, sleeps):
    hub.refusals = [(429, {"RateLimit": '"resolvers";r=0;t=200'})] * 2
    assert model_file(find(model_config("some/model", revision=COMMIT).model_keys), "config.json").exists()
    assert sleeps and all(sleeps) and pulse.is_waiting()


def test_a_timeout_of_years_for_the_hub_is_accepted(hub, sleeps, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT", 10**9)
    assert model_file(find(model_config("some/model", revision=COMMIT).model_keys), "config.json").exists()


def test_a_503_for_a_file_is_a_busy_hub(hub, sleeps):
    hub.refusals = [(503, {})] * 100
    keys = model_config("some/model", revision=COMMIT).model_keys
    for read in (read_config, load_tokenizer, weight_files):
        with pytest.raises(ResourceError) as raised:
            read(keys)
        assert raised.value.exit_code == 7


def test_a_wait_of_the_downloading_process_is_progress_of_its_parent(hub, monkeypatch):
    hub.refusals = [(429, {"RateLimit": '"resolvers";r=0;t=200'})] * 100
    hub.refused = f"GET /some/model/resolve/{COMMIT}/1.safetensors"

    class Waits(Exception):
        pass

    with downloading(model_config("some/model", revision=COMMIT).model_keys) as wait, pytest.raises(Waits):
        monkeypatch.setattr(pulse, "advance", Mock(side_effect=Waits))
        wait()


@pytest.mark.parametrize(("free", "expected"), [(8 * HALF, 4 * HALF), (4 * HALF, 2 * HALF)])
def test_weights_on_a_disk_are_read_ahead_as_far_as_half_the_free_memory(tmp_path, monkeypatch, free, expected):
    for name, content in (FILES | {"2.safetensors": bytes(4 * HALF)}).items():
        (tmp_path / name).write_bytes(content)
    monkeypatch.setattr("zoray.model.weights.download.free_host_bytes", lambda: free)
    monkeypatch.setattr("zoray.model.weights.source.check_folder", lambda folder: None)  # these are no real weights
    keys = model_config(str(tmp_path)).model_keys
    others = set(threading.enumerate())
    before = psutil.Process().io_counters().read_chars
    with downloading(keys):
        for thread in set(threading.enumerate()) - others:
            thread.join()
    assert expected <= psutil.Process().io_counters().read_chars - before < expected + HALF
