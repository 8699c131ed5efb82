"""Snapshots: exact weights, in a folder or on a store, used only if the replicas agreed on them."""

from __future__ import annotations

import errno
import logging
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

from tests.support.replicas import new_replica
from tests.support.s3 import S3
from tests.support.snapshots import save
from zoray.errors import LedgerError, RunError
from zoray.ledger.commits import make_commit
from zoray.ledger.log import Ledger
from zoray.model.replica import Replica
from zoray.run import snapshot
from zoray.run.retention import is_complete
from zoray.run.snapshot import Agreed, load_newest, replay
from zoray.system import files as stores
from zoray.system.deleting import Proof


@pytest.fixture
def ledger(tmp_path: Path) -> Ledger:
    """Six commits."""
    base = new_replica()
    identity = {"base": f"{base.base_digest(by_index=False):016x}", "layout": base.layout.identity}
    made = Ledger.create(tmp_path / "ledger", {"identity": identity})
    for step in range(6):
        made.append(make_commit(step, 2.0**-9, 1.0, 1.0, [40 * k - 50 for k in range(3)], made.head))
    return made


def at(ledger: Ledger, step: int) -> Replica:
    replica = new_replica()
    replica.apply(list(ledger.commits(0, step)))
    return replica


def save_all(ledger: Ledger, folder: str, *steps: int) -> Agreed:
    return {step: (f"{save(folder, at(ledger, step)):016x}", ledger.hash_before(step)) for step in steps}


@pytest.fixture(params=["folder", "store"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    s3: S3 | None = request.getfixturevalue("s3") if request.param == "store" else None
    return s3.uri("kept", "run") if s3 else str(tmp_path / "kept" / "run")


@pytest.mark.slow
def test_the_newest_snapshot_in_time_is_used(folder: str, ledger: Ledger) -> None:
    agreed = save_all(ledger, folder, 2, 4)
    for step in range(7):
        replica = new_replica()
        replay(replica, ledger, folder, agreed, step)
        assert replica.digest() == at(ledger, step).digest()
    replica = new_replica()
    assert load_newest(folder, replica, agreed) == ledger.hash_before(4)
    assert (replica.step, replica.digest()) == (4, at(ledger, 4).digest())
    assert load_newest(folder, new_replica(), {}) is None


def test_no_snapshot_fills_the_disk(tmp_path: Path, ledger: Ledger, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    with pytest.raises(OSError) as raised:
        save(str(tmp_path / "kept"), at(ledger, 2))
    assert raised.value.errno == errno.ENOSPC
    assert not (tmp_path / "kept").exists()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_same_bits_come_back(tmp_path: Path, dtype: torch.dtype) -> None:
    one, other = new_replica(dtype), new_replica(dtype)
    one.apply(make_commit(0, 2.0**-7, 1.0, 1.0, [99], bytes(32)))
    load_newest(str(tmp_path), other, {1: (f"{save(str(tmp_path), one):016x}", b"")})
    for mine, theirs in zip(one.model.parameters(), other.model.parameters(), strict=True):
        assert torch.equal(mine, theirs)


def test_weights_the_replicas_did_not_agree_on_are_not_used(
    tmp_path: Path, ledger: Ledger, caplog: pytest.LogCaptureFixture
) -> None:
    """A replica with wrong weights has written the snapshot of step 4; of step 6 nothing was agreed on."""
    agreed = save_all(ledger, str(tmp_path), 2, 4, 6)
    wrong = at(ledger, 3)
    wrong.step = 4
    save(str(tmp_path), wrong)
    save_all(ledger, str(tmp_path), 6)
    replica = new_replica()
    with caplog.at_level(logging.WARNING):
        replay(replica, ledger, str(tmp_path), {step: agreed[step] for step in agreed if step < 6})
    assert replica.digest() == at(ledger, 6).digest()
    assert "step 4" in caplog.text and agreed[4][0] in caplog.text


def flip(place: Path) -> None:
    path = place / "part-0-of-1.safetensors"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    "damage",
    [
        flip,
        lambda place: (place / "part-0-of-1.safetensors").write_bytes(b"\0" * 9),
        lambda place: (place / "part-0-of-1.safetensors").unlink(),
        lambda place: (place / "snapshot.json").unlink(),
    ],
    ids=["bit", "cut", "no weights", "incomplete"],
)
def test_a_damaged_snapshot_is_not_used(tmp_path: Path, ledger: Ledger, damage: Callable[[Path], object]) -> None:
    agreed = save_all(ledger, str(tmp_path), 2, 4)
    damage(tmp_path / "step-4")
    replica = new_replica()
    assert load_newest(str(tmp_path), replica, agreed) == ledger.hash_before(2)
    assert replica.digest() == at(ledger, 2).digest()


@pytest.mark.slow
def test_old_snapshots_are_deleted(folder: str, ledger: Ledger) -> None:
    """Not newer ones: a slow replica may be the last to finish."""
    save_all(ledger, folder, 1, 2, 6)
    save(folder, at(ledger, 3), keep=2)
    assert stores.list_names(folder) == ["step-2", "step-3", "step-6"]


@pytest.mark.slow
def test_what_killed_replicas_left_is_deleted(folder: str, ledger: Ledger) -> None:
    save_all(ledger, folder, 1, 2)
    stores.delete(f"{folder}/step-1/snapshot.json", Proof(folder))
    save(folder, at(ledger, 3))
    assert stores.list_names(folder) == ["step-2", "step-3"]


@pytest.mark.slow
def test_a_replay_does_without_a_store_that_is_gone(
    s3: S3, ledger: Ledger, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    agreed = save_all(ledger, s3.uri("run"), 2)
    s3.stop(monkeypatch)
    replica = new_replica()
    with caplog.at_level(logging.WARNING):
        replay(replica, ledger, s3.uri("run"), agreed)
    assert replica.digest() == at(ledger, 6).digest() and "no snapshot is used" in caplog.text


def test_another_model_or_step_is_refused(ledger: Ledger) -> None:
    with pytest.raises(RunError, match="step 7"):
        replay(new_replica(), ledger, step=7)
    other = new_replica()
    with torch.no_grad():
        next(other.model.parameters())[0, 0] += 1
    with pytest.raises(LedgerError, match="another base model"):
        replay(other, ledger)


def test_a_damaged_manifest_does_not_lose_weights_that_have_their_digest(tmp_path, ledger):
    agreed = save_all(ledger, str(tmp_path), 4)
    (tmp_path / "step-4/snapshot.json").write_text("{")
    assert load_newest(str(tmp_path), new_replica(), agreed) == ledger.hash_before(4)


def test_a_run_that_compacts_leaves_no_snapshot_out_for_an_upload(ledger, tmp_path, monkeypatch):
    awaited = threading.Semaphore(0)
    finish = snapshot._finish
    ends_within = snapshot._Upload.ends_within

    def wait(upload, seconds):
        if seconds > snapshot._BETWEEN_SNAPSHOTS:
            awaited.release()
        return ends_within(upload, seconds)

    monkeypatch.setattr(snapshot, "_finish", lambda *arguments: awaited.acquire() and finish(*arguments))
    monkeypatch.setattr(snapshot._Upload, "ends_within", wait)
    folder = f"memory://{tmp_path.name}"
    replica = new_replica()
    uploads = snapshot.Uploads(folder, replica, keep=None, waits=True)
    for commit in ledger.commits(0, 3):
        replica.apply(commit)
        uploads.save(is_last=False)
    uploads.finish()
    assert all(is_complete(folder, step) for step in (1, 2, 3))


def test_a_frozen_store_costs_only_snapshots(ledger, tmp_path, monkeypatch, caplog):
    thawed = threading.Event()
    put_file = MemoryFileSystem.put_file
    monkeypatch.setattr(MemoryFileSystem, "put_file", lambda *arguments: thawed.wait() and put_file(*arguments))
    monkeypatch.setattr(snapshot, "_BETWEEN_SNAPSHOTS", 0.0)
    folder = f"memory://{tmp_path.name}"
    replica = new_replica()
    uploads = snapshot.Uploads(folder, replica, keep=2)
    agreed = {}
    for commit in ledger.commits(0, 3):
        replica.apply(commit)
        agreed[replica.step] = f"{uploads.save(is_last=False):016x}", commit.hash
    uploads.finish(0.0)
    assert len(caplog.messages) == 3 and not stores.list_names(folder)

    thawed.set()
    uploads.finish(60.0)
    newcomer = new_replica()
    load_newest(folder, newcomer, agreed)
    assert newcomer.digest() == at(ledger, 1).digest()
    uploads.save(is_last=True)
    assert load_newest(folder, newcomer, agreed) == ledger.hash_before(3)
