"""Snapshots reach a folder that their machine does not have, and come back, through a depot without Ray."""

import os
import shutil
from types import SimpleNamespace

import pytest
from fsspec.registry import _registry

from actors.storage import depot_files
from actors.storage.depot import Depot, Piece
from tests.support.replicas import new_replica
from zoray.ledger.commits import make_commit
from zoray.run.snapshot import Uploads, load_newest

ADDRESS = "head://job/snapshots"
PIECE = 512
PART = "snapshots/step-1/part-0-of-2.safetensors"


@pytest.fixture
def head(tmp_path, monkeypatch):
    """A depot, whose method `carry` is the network. A test fails if it leaves a file on the worker."""
    head = SimpleNamespace(folder=tmp_path / "snapshots", carry=lambda method, *arguments: method(*arguments))
    head.depot = Depot({"snapshots": str(head.folder), "floor": str(tmp_path / "floor")})

    class Files(depot_files.DepotFiles):
        def call(self, job, method, *arguments):
            return head.carry(getattr(head.depot, method), *arguments)

    monkeypatch.setitem(_registry, "head", Files)
    monkeypatch.setattr(depot_files, "PIECE_BYTES", PIECE)
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "worker"))
    yield head
    assert not list(tmp_path.glob("worker/*"))


def send() -> int:
    replica = new_replica()
    replica.apply(make_commit(0, 2.0**-7, 1.0, 1.0, [99], bytes(32)))
    return Uploads(ADDRESS, replica, keep=2).save(is_last=True)


def comes_back(digest: int) -> bool:
    replica = new_replica()
    return bool(load_newest(ADDRESS, replica, {1: (f"{digest:016x}", b"1")})) and replica.digest() == digest


def test_pieces_are_bounded_and_may_be_damaged_or_repeated(head):
    sizes = []

    def damage_every_other(value):
        if not isinstance(value, Piece):
            return value
        sizes.append(len(value.content))
        return value._replace(content=value.content[::-1]) if len(sizes) % 2 else value

    def carry(method, *arguments):
        arguments = list(map(damage_every_other, arguments))
        method(*arguments)
        return damage_every_other(method(*arguments))

    head.carry = carry
    assert comes_back(send())
    assert max(sizes) == PIECE and os.listdir(head.folder) == ["step-1"]


def test_a_snapshot_that_is_pruned_during_its_download_arrives(head):
    def carry(method, *arguments):
        if method == head.depot.read:
            shutil.rmtree(head.folder / "step-1", ignore_errors=True)
        return method(*arguments)

    head.carry = carry
    assert comes_back(send()) and not os.listdir(head.folder)


def test_a_transfer_that_breaks_off_is_no_snapshot_and_is_swept(head, caplog):
    def carry(method, *arguments):
        if method == head.depot.write and arguments[3]:
            raise ConnectionError("silence")
        return method(*arguments)

    head.carry = carry
    assert not comes_back(send()) and "silence" in caplog.text
    head.depot.sweep(3600)
    (left,) = head.folder.iterdir()
    os.utime(left, (0, 0))
    head.depot.sweep(3600)
    assert not left.exists()


def test_a_sender_that_wakes_after_the_sweep_stores_nothing(head):
    head.depot.write(1, PART, 2, 0, Piece.of(b"a"))
    head.depot.sweep()
    with pytest.raises(OSError, match="stalled"):
        head.depot.write(1, PART, 2, 1, Piece.of(b"b"))
    assert not os.listdir(head.folder)


def test_a_head_without_room_for_all_shards_says_so_at_the_first_piece(head, monkeypatch, caplog):
    disk = SimpleNamespace(free=10**10)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with pytest.raises(OSError, match=r"14,000\.0 MB.*10,000 MB"):
        head.depot.write(1, PART, 7 * 10**9, 0, Piece.of(b"a"))
    disk.free = 10**6
    send()
    assert "no room" in caplog.text and str(head.folder) in caplog.text and not head.folder.exists()


def test_only_snapshots_are_served_and_the_floor_is_not_changed(head):
    with pytest.raises(OSError, match="not among"):
        head.depot.sizes("snapshots/..")
    with pytest.raises(OSError, match="may delete"):
        head.depot.remove("floor/step-1")
    with pytest.raises(OSError, match="no file of"):
        head.depot.write(1, "floor/step-1/snapshot.json", 1, 0, Piece.of(b"a"))
