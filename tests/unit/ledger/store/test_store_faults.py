"""No request to a store waits forever, and a fault costs no more than the request that it hits."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import fsspec
import pytest

from launch.inputs import _Input
from tests.support.bucket.proxy import Proxy, Reply, Request, error, serving
from tests.support.s3 import S3
from zoray.ledger.store import objects
from zoray.ledger.store.base import StorageError
from zoray.ledger.store.objects import Objects
from zoray.system import file_clients
from zoray.system import files as stores
from zoray.system.deleting import Proof

pytestmark = pytest.mark.slow

MIB = 1 << 20

LARGE = 24 * MIB
"""More than the buffers of a connection take."""


@pytest.fixture
def proxy(s3: S3, s3_server: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    with serving(Proxy(urlsplit(s3_server).port)) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{proxy.server_port}")
        yield proxy


@pytest.fixture
def listener(s3: S3, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The store is a socket that takes connections, and by itself never reads or sends a byte: no `100 Continue`."""
    with socket.create_server(("127.0.0.1", 0), backlog=256) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", address)
        monkeypatch.setattr(file_clients, "REPLY_TIMEOUT", 0.2)
        monkeypatch.setattr(file_clients, "UPLOAD_ATTEMPTS", 1)
        monkeypatch.setattr(objects, "COMMAND_TIMEOUT", 0.0)
        yield listener


@pytest.fixture(params=["s3", "gs"])
def silent(request: pytest.FixtureRequest, listener: socket.socket, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a bucket on the silent store."""
    if request.param == "s3":
        yield "s3://bucket/run"
        return
    address = os.environ["AWS_ENDPOINT_URL"]
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", address)
    for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):
        monkeypatch.setenv(name, urlsplit(address).netloc)
    monkeypatch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")
    pytest.importorskip("gcsfs", reason="gcsfs is not installed")
    monkeypatch.setattr("gcsfs.retry.random", SimpleNamespace(random=lambda: -100.0))  # no pauses between its attempts
    monkeypatch.setitem(fsspec.config.conf, "gs", {"token": "anon", "endpoint_url": address})
    yield "gs://bucket/run"


def test_every_request_of_a_run_to_a_silent_store_ends(silent: str, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(bytes(LARGE))
    calls = [
        lambda store: store.get("a"),
        lambda store: store.names(),
        lambda store: store.sizes(),
        lambda store: store.remove(["a"], Proof(store.address)),
        lambda store: store.put("a", b""),
        lambda store: store.create("a", b"commit"),
        lambda store: store.create("a", bytes(LARGE)),
        lambda store: store.upload("a", file),
    ]

    def fails(call) -> None:
        store = Objects(silent)
        with pytest.raises(StorageError, match=r"(?i)timeout|no byte"):
            call(store)
        assert store.trouble

    objects.in_parallel(fails, calls)


def test_every_request_for_snapshots_and_inputs_to_a_silent_store_ends(silent: str, tmp_path: Path) -> None:
    def write(size: int) -> None:
        with stores.new_files(silent) as staging:
            (staging / "file").write_bytes(bytes(size))

    calls = [
        lambda: write(1),
        lambda: write(LARGE),
        lambda: stores.list_names(silent),
        lambda: stores.open_file(f"{silent}/file"),
        lambda: stores.download([stores.File(f"{silent}/file", 1, "")], tmp_path),
    ]

    def fails(call) -> None:
        with pytest.raises(stores.StoreError):
            call()

    objects.in_parallel(fails, calls)


def test_a_slow_write_may_take_longer_than_the_timeout(listener: socket.socket, monkeypatch) -> None:
    monkeypatch.setattr(file_clients, "REPLY_TIMEOUT", 1.5)

    def read_slowly() -> None:
        with suppress(OSError), listener.accept()[0] as connection, connection.makefile("rb") as stream:
            while stream.readline().strip():
                pass
            for _ in range(LARGE // MIB):
                stream.read(MIB)
                time.sleep(0.1)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    threading.Thread(target=read_slowly, daemon=True).start()
    began = time.monotonic()
    Objects("s3://bucket/run").put("a", bytes(LARGE))
    assert time.monotonic() - began > 1.5


def test_a_command_repeats_a_request_that_failed_late(s3: S3, proxy: Proxy, monkeypatch) -> None:
    monkeypatch.setattr(objects, "COMMAND_TIMEOUT", 0.2)
    s3.write(b"content", "run", "a")

    def fail_late(request: Request) -> Reply:
        proxy.rule = Request.forward
        time.sleep(0.3)
        return error(500, "InternalError")

    proxy.rule = fail_late
    assert Objects(s3.uri("run")).get("a") == b"content"


@pytest.mark.parametrize("kind", ["input", "snapshot"])
def test_a_500_in_a_multipart_upload_repeats_that_part_alone(s3: S3, proxy: Proxy, tmp_path, monkeypatch, kind) -> None:
    monkeypatch.setattr(file_clients, "_PART_BYTES", 5 * MIB)
    monkeypatch.setattr(objects, "COMMAND_TIMEOUT", 0.0)
    content = os.urandom(11 * MIB)
    parts = []
    side_by_side = threading.Barrier(3, timeout=60)

    def fail_once(request: Request) -> Reply:
        for number in parse_qs(urlsplit(request.path).query).get("partNumber", ()):
            is_first = number not in parts
            parts.append(number)
            if is_first:
                side_by_side.wait()
            if is_first and number == "2":
                return error(500, "InternalError")
        return request.forward()

    proxy.rule = fail_once
    if kind == "input":
        (tmp_path / "weights").write_bytes(content)
        Objects(s3.uri("run")).upload("weights", tmp_path / "weights")
    else:
        with stores.new_files(s3.uri("run")) as staging:
            (staging / "weights").write_bytes(content)
    assert sorted(parts) == ["1", "2", "2", "3"] and s3.read("run", "weights") == content


def test_a_write_over_https_is_sent_again_whole(s3: S3, tmp_path, monkeypatch) -> None:
    """As to Amazon: only over HTTPS does botocore send a body in chunks, with a checksum at its end."""
    from moto.server import DomainDispatcherApplication, create_backend_app
    from werkzeug.serving import make_server, make_ssl_devcert

    store = DomainDispatcherApplication(create_backend_app)
    encodings = []

    def fail_once(environment, start_response):
        encodings.append(environment.get("HTTP_CONTENT_ENCODING"))
        if len(encodings) > 1:
            return store(environment, start_response)
        environment["wsgi.input"].read()
        start_response("500 Internal Server Error", [])
        return [error(500, "InternalError").body]

    certificate, key = make_ssl_devcert(str(tmp_path / "server"), host="localhost")
    server = make_server("127.0.0.1", 0, fail_once, threaded=True, ssl_context=(certificate, key))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://localhost:{server.port}")
    monkeypatch.setenv("AWS_CA_BUNDLE", certificate)
    content = os.urandom(200_000)
    try:
        with stores.new_files(s3.uri("run")) as staging:
            (staging / "weights").write_bytes(content)
    finally:
        server.shutdown()
    assert encodings == ["aws-chunked"] * 2 and s3.read("run", "weights") == content


def test_an_upload_that_broke_off_goes_on_with_the_missing_files(s3: S3, proxy: Proxy, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(file_clients, "UPLOAD_ATTEMPTS", 1)
    monkeypatch.setattr(objects, "COMMAND_TIMEOUT", 0.0)
    files = [tmp_path / name for name in "abc"]
    for file in files:
        file.write_text(file.name)
    source = _Input(tmp_path, files)
    proxy.rule = lambda request: error(500, "InternalError") if request.path.endswith("/c") else request.forward()
    with pytest.raises(StorageError) as raised:
        source.upload(Objects(s3.uri("runs")))
    assert "credentials" not in raised.value.advice

    proxy.rule = Request.forward
    proxy.requests.clear()
    source.upload(Objects(s3.uri("runs")))
    written = [request.rpartition("/")[2] for request in proxy.requests if request.startswith("PUT")]
    assert written == ["c", f"{source.digest}.complete"]
    assert [s3.read("runs", source.name_of(file)) for file in files] == [b"a", b"b", b"c"]


def not_deleted(code: str) -> Reply:
    """S3's reply to a request to delete that has failed for a key."""
    entry = f"<Error><Key>run/a</Key><Code>{code}</Code><Message>{code}</Message></Error>"
    return Reply(200, f'<DeleteResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{entry}</DeleteResult>'.encode())


@pytest.mark.parametrize("kind", ["run", "snapshot"])
def test_denied_deletes_are_reported_once(s3: S3, proxy: Proxy, caplog, kind) -> None:
    s3.write(b"", "run", "a")
    proxy.rule = lambda request: not_deleted("AccessDenied") if "?delete" in request.path else request.forward()
    place = s3.uri("run")
    for _ in range(2):
        Objects(place).remove(["a"], Proof(place)) if kind == "run" else stores.delete(place, Proof(place))
    (warning,) = caplog.messages
    assert s3.bucket in warning and "s3:DeleteObject" in warning


def test_a_key_that_the_store_failed_to_delete_is_deleted_again(s3: S3, proxy: Proxy) -> None:
    s3.write(b"", "run", "a")

    def fail_once(request: Request) -> Reply:
        proxy.rule = Request.forward
        return not_deleted("InternalError")

    proxy.rule = fail_once
    Objects(s3.uri("run")).remove(["a"], Proof(s3.uri("run")))
    assert s3.names() == []
