"""A folder that hangs, as a mount whose server is gone, costs only snapshots."""

from __future__ import annotations

import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load

from tests.support.replicas import new_replica
from zoray.ledger.commits import make_commit
from zoray.model.replica import Replica
from zoray.run import snapshot
from zoray.run.retention import is_complete
from zoray.system import files as stores


@pytest.fixture
def thawed(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(snapshot, "_STALL_SECONDS", 0.1)
    for name in ("_BETWEEN_SNAPSHOTS", "_AT_END"):
        monkeypatch.setattr(snapshot, name, 0.05)
    monkeypatch.setattr(stores, "_FOLDER_TIMEOUTS", stores.Timeouts(listing=0.1, flush=0.05, write=30.0))
    event = threading.Event()
    yield event
    event.set()


def advance(replica: Replica) -> None:
    replica.apply(make_commit(replica.step, 2.0**-7, 1.0, 1.0, [99], bytes(32)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "call", "is_whole"),
    [(shutil, "disk_usage", False), (Path, "mkdir", False), (Path, "open", False), (os, "fsync", True)],
)
def test_a_hang_holds_neither_the_replica_nor_the_end(tmp_path, monkeypatch, caplog, thawed, owner, call, is_whole):
    if is_whole:  # the hang comes after the writing, which a busy machine must not cut short
        monkeypatch.setattr(snapshot, "_STALL_SECONDS", 60.0)
    original = getattr(owner, call)
    monkeypatch.setattr(owner, call, lambda *given, **named: thawed.wait() and original(*given, **named))
    folder = str(tmp_path / "snapshots")
    replica = new_replica()
    uploads = snapshot.Uploads(folder, replica, keep=2)
    agreed = {}
    for is_last in (False, False, True):
        advance(replica)
        agreed[replica.step] = f"{uploads.save(is_last):016x}", bytes([replica.step])
    uploads.finish(0.0)
    assert "left out" in caplog.text and "given up" in caplog.text

    # The weights have changed since. Only a snapshot that was written before that may be completed.
    monkeypatch.setattr(snapshot, "_STALL_SECONDS", 60.0)
    monkeypatch.setattr(stores, "_FOLDER_TIMEOUTS", stores.Timeouts(listing=60.0, flush=60.0, write=60.0))
    thawed.set()
    uploads._upload._thread.join()
    assert is_complete(folder, 1) == is_whole
    assert snapshot.load_newest(folder, new_replica(), agreed) == (b"\1" if is_whole else None)

    uploads.save(is_last=False)
    assert snapshot.load_newest(folder, new_replica(), agreed) == b"\3"


def test_a_slow_folder_is_waited_for(tmp_path, monkeypatch, caplog):
    """Each chunk takes 15 s by the clock, and the whole much longer than the limit."""
    clock = SimpleNamespace(now=0.0)
    chunks = snapshot._safetensors

    def slowly(*arguments):
        for chunk in chunks(*arguments):
            clock.now += 15.0
            yield chunk

    monkeypatch.setattr(snapshot, "_safetensors", slowly)
    monkeypatch.setattr(snapshot, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(snapshot, "wait", lambda *_: None)  # looks at the clock all the time
    replica = new_replica()
    advance(replica)
    snapshot.Uploads(str(tmp_path), replica, keep=2).save(is_last=True)
    assert clock.now > 2 * snapshot._STALL_SECONDS and is_complete(str(tmp_path), 1) and not caplog.messages


def test_a_process_without_memory_for_a_thread_fails_only_that_snapshot(tmp_path, monkeypatch):
    replica = new_replica()
    advance(replica)
    uploads = snapshot.Uploads(str(tmp_path), replica, keep=2)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="memory"):
        patch.setattr(snapshot, "_THREAD_BYTES", 1 << 60)
        uploads.save(is_last=False)
    uploads.save(is_last=True)
    assert is_complete(str(tmp_path), 1)


def test_a_new_replica_does_without_a_folder_that_hangs(tmp_path, monkeypatch, caplog, thawed):
    monkeypatch.setattr(stores, "list_names", lambda _: thawed.wait() and [])
    assert snapshot.load_newest(str(tmp_path), new_replica(), {1: ("", b"")}) is None
    assert "no snapshot is used" in caplog.text


def test_the_chunks_are_a_safetensors_file(monkeypatch):
    monkeypatch.setattr(snapshot, "_CHUNK_BYTES", 7)
    tensors = {
        "odd": torch.randn(3).bfloat16(),
        "transposed": torch.randn(3, 5).T,
        "empty": torch.empty(0, dtype=torch.float16),
        "scalar": torch.tensor(7),
        "trained é": torch.randn(2, requires_grad=True),
    }
    torch.testing.assert_close(load(b"".join(snapshot._safetensors(tensors, {"a": "b"}))), tensors, rtol=0, atol=0)
