"""Compaction beside writers, readers and rounds that are held up, and the bounds on snapshots that nobody asked for."""

import asyncio
import errno
import os
import pickle
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from actors.storage import keeper as keeper_module
from actors.storage.keeper import Keeper
from tests.support.compaction import drop, extend, floor_at, new_run
from zoray.errors import LedgerError
from zoray.ledger.log import Ledger
from zoray.ledger.store import ledger as bucket_ledger
from zoray.run.folder import RunFolder, StorageError
from zoray.run.retention import Shelf, prune_unclaimed, snapshot_steps


def once(monkeypatch, objects, method, wanted, instead):
    """Replace the first call whose object's name has `wanted`. `instead` gets a function that makes that call."""
    original = getattr(objects, method)

    def call(name, *more):
        if wanted not in name:
            return original(name, *more)
        monkeypatch.setattr(objects, method, original)
        return instead(lambda: original(name, *more))

    monkeypatch.setattr(objects, method, call)


def go_on_and_compact(ledger):
    extend(ledger, 9)
    drop(ledger, ledger.next_step)


def end_of(folder):
    ledger = RunFolder(folder.address).store.open_ledger()
    return ledger.next_step, ledger.head


@pytest.fixture
def bucket(s3, monkeypatch):
    """A run with two commits, and its writer."""
    monkeypatch.setattr(bucket_ledger, "BLOCK", 4)
    folder, _ = new_run(s3.uri("runs"))
    ledger = folder.store.create_ledger({})
    extend(ledger, 2)
    return folder, ledger


@pytest.mark.slow
def test_a_successor_does_not_begin_in_a_slot_that_its_predecessor_has_filled_and_deleted(bucket, monkeypatch):
    folder, old = bucket
    store = RunFolder(folder.address).store
    once(monkeypatch, store.objects, "create", "slots", lambda create: go_on_and_compact(old) or create())
    new = store.open_ledger(writable=True)
    extend(new, 1)
    assert end_of(folder) == (12, new.head)
    with pytest.raises(LedgerError, match="taken this run over"):
        extend(old, 1)


@pytest.mark.slow
def test_a_reader_does_not_take_an_old_fence_for_the_end(bucket, monkeypatch):
    folder, writer = bucket
    store = RunFolder(folder.address).store
    once(monkeypatch, store.objects, "numbers", "slots/", lambda listing: go_on_and_compact(writer) or listing())
    assert store.open_ledger().next_step == 11


@pytest.mark.slow
def test_a_writer_that_has_missed_a_reply_does_not_aim_at_that_slot_again(bucket, monkeypatch):
    folder, old = bucket

    def lose_the_reply(create):
        create()
        raise StorageError("The bucket cannot be used.")

    once(monkeypatch, folder.store.objects, "create", "slots", lose_the_reply)
    with pytest.raises(StorageError):
        drop(old, 2)
    go_on_and_compact(RunFolder(folder.address).store.open_ledger(writable=True))
    with pytest.raises(LedgerError):
        extend(old, 1)


def add_snapshot(folder, step, digest="0"):
    folder.store.write(f"snapshots/step-{step}/snapshot.json", b"{}")
    if digest:
        folder.append("digests", {"step": step, "digest": digest})


def test_a_snapshot_of_commits_that_were_cut_during_a_round_is_no_floor(tmp_path, monkeypatch):
    folder, config = new_run(str(tmp_path), compact=True)
    ledger = folder.store.create_ledger({})
    extend(ledger, 8)
    add_snapshot(folder, 8, "wrong")
    looked, recomputed = threading.Event(), threading.Event()
    monkeypatch.setattr(keeper_module, "sweep", lambda *_: looked.set() or recomputed.wait())
    monkeypatch.setattr(
        keeper_module, "prepare_floor", lambda _, __, stock, *___: replace(floor_at(ledger, 8), digests=stock.usable)
    )
    keeper = Keeper(folder, config, lambda: None, print)
    keeper.note(SimpleNamespace(step=8, has_snapshot=True), ledger)
    looked.wait()
    ledger.cut(6)
    folder.forget("digests", 6)
    keeper.rewind()
    extend(ledger, 2)
    add_snapshot(folder, 8, "right")
    recomputed.set()
    keeper._thread.join()
    assert keeper.ready is None
    asyncio.run(keeper.finish(ledger))
    assert ledger.floor.digests == {8: "right"}


def test_snapshots_do_not_pile_up_without_digests_or_once_their_coordinator_has_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    folder, config = new_run(str(tmp_path))
    shelf = Shelf(folder, config)
    for step in range(1, 20):
        add_snapshot(folder, step, digest="")
        prune_unclaimed(shelf.place, step, keep=2)
        if step <= 5:
            shelf.claim(step)
            shelf.prune(shelf.look(step, None))
    assert snapshot_steps(shelf.place) == [4, 5, *range(12, 20)] and len(os.listdir(shelf.place)) == 11


def test_a_failed_read_is_still_an_os_error(tmp_path):
    with Ledger.create(tmp_path, {}) as ledger:
        extend(ledger, 1)
        os.truncate(ledger.path, 0)
        for read in (lambda: ledger.records(0, 1), lambda: ledger.hash_before(1), lambda: list(ledger.commits())):
            with pytest.raises(OSError, match="cannot be read") as caught:
                read()
            assert caught.value.errno == errno.EIO and isinstance(pickle.loads(pickle.dumps(caught.value)), LedgerError)
