"""`zoray compact`, in a folder and in a bucket: what stays within reach, and that no kill or full disk loses a step."""

import errno
import io
import itertools
import json
import os
import shutil
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from launch.results import stored
from launch.results.compact import compact
from launch.results.copy import copy
from launch.results.evaluate import evaluation as evaluate
from launch.results.export import export
from launch.results.verify import verify
from launch.serving.served import Served
from launch.watching.log import log
from tests.support.compaction import drop, extend, floor_at, new_run
from tests.support.run_builder import build_run
from zoray.errors import LedgerError, RunError, ZorayError
from zoray.ledger import log as ledger_log
from zoray.ledger.disk import Files
from zoray.ledger.floor import CONTEXT
from zoray.ledger.framing import decode_header
from zoray.ledger.log import Ledger
from zoray.ledger.store import ledger as bucket_ledger
from zoray.run.folder import RunFolder
from zoray.run.only_copy import check_floor
from zoray.run.retention import Shelf, snapshot_steps
from zoray.run_file.conversion import convert
from zoray.system.file_clients import Client

STEPS = 12
BEST = 2


class Killed(BaseException):
    """The process is gone."""


def evaluation(step, loss):
    return {"step": step, "loss": loss, "loss_sum": loss, "count": 1, "part_losses": [loss]}


@pytest.fixture(autouse=True)
def _without_waiting_for_the_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A finished run with AdamW. It has snapshots of steps 4 and 8, and none of its best step or its last one."""
    built = build_run(tmp_path_factory.mktemp("trained"), optimizer="adamw", max_steps=STEPS, snapshots=(4, 8))
    (built.folder.path / "metrics/digests.jsonl").unlink()
    for step in (4, 8, STEPS):
        built.folder.append("digests", {"step": step, "digest": f"{built.digests[step]:016x}"})
    rows = (evaluation(0, 3.0), evaluation(BEST, 1.0), evaluation(STEPS, 2.0))
    (built.folder.path / "metrics/evaluations.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return built


@pytest.fixture(params=["folder", "bucket"])
def place(request, tmp_path):
    return request.getfixturevalue("s3").uri("runs") if request.param == "bucket" else str(tmp_path / "runs")


def copy_of(folder, to):
    copy(folder.address, to, "runs")
    return RunFolder(to)


def digest_at(folder, step):
    _, config, ledger = stored.open_run(folder.address, "runs")
    return stored.restore(folder, config, ledger, step).digest()


def floor_of(folder):
    with RunFolder(folder.address).store.open_ledger() as ledger:
        check_floor(ledger, Shelf(folder, folder.config()))
        assert ledger.next_step == STEPS
        return ledger.floor_step


@pytest.mark.release
def test_a_compacted_run_verifies_exports_and_is_copied(trained, place, tmp_path, capsys):
    folder = copy_of(trained.folder, f"{place}/a")
    compact(folder.address, 8, True, "runs")
    said = capsys.readouterr().out
    assert "1 to 7" in said and "snapshot: 2, 4" in said
    for step in (0, BEST, 4, 8, 9):
        assert digest_at(folder, step) == trained.digests[step]
    with pytest.raises(RunError, match="out of reach"):
        digest_at(folder, 7)
    verify(folder.address, "runs")

    compact(folder.address, None, True, "runs")
    assert snapshot_steps(folder.store.locate("ledger/floor")) == [BEST, 4, 8, STEPS]
    back = copy_of(copy_of(folder, f"{place}/b"), str(tmp_path / "back"))
    shutil.rmtree(back.snapshots)
    (back.path / "metrics/digests.jsonl").unlink()
    verify(back.address, "runs")
    capsys.readouterr()
    export(back.address, str(tmp_path / "best"), BEST, True, "runs")
    assert f"{trained.digests[BEST]:016x}" in capsys.readouterr().out
    assert digest_at(back, None) == trained.digests[STEPS]
    log(back.address, True, None, None, "runs")
    assert [json.loads(line)["step"] for line in capsys.readouterr().out.splitlines()] == [7, 8, 9, 10, 11]
    with pytest.raises(LedgerError):  # as earlier releases read it
        decode_header(folder.store.read(folder.store.ledger_file), "")


@pytest.mark.release
def test_a_compacted_run_is_evaluated_at_its_last_step_and_its_best(trained, tmp_path):
    folder = copy_of(trained.folder, str(tmp_path / "a"))
    best = ["load_best_model_at_end=true", "eval_steps=2"]

    def evaluations():
        return [evaluate(folder.address, None, "runs", keys) for keys in (["load_best_model_at_end=false"], best)]

    before = evaluations()
    compact(folder.address, None, True, "runs")
    shutil.rmtree(folder.snapshots)
    assert evaluations() == before and [step for step, *_ in before] == [STEPS, BEST]
    with pytest.raises(RunError, match="out of reach"):
        evaluate(folder.address, 7, "runs", [])


@pytest.mark.slow
def test_nothing_is_dropped_unasked_or_for_weights_that_replay_does_not_give(trained, tmp_path, monkeypatch, capsys):
    folder = copy_of(trained.folder, str(tmp_path / "a"))
    before = (folder.ledger / "commits.bin").read_bytes()
    for answer in ("", "\n", "n\n"):
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))
        with pytest.raises(RunError, match="--yes"):
            compact(folder.address, 8, False, "runs")
    with Ledger.open(folder.ledger) as ledger:
        assert f"{len(ledger.records(0, 8 - CONTEXT)):,} bytes" in capsys.readouterr().out
    with pytest.raises(RunError, match="12, 8, 4"):
        compact(folder.address, 7, True, "runs")
    with folder.store.lock(), pytest.raises(RunError, match="in progress"):
        compact(folder.address, 8, True, "runs")
    # A replica that was alone has gone wrong: its snapshot has the digest that it reported.
    shutil.copytree(folder.snapshots / "step-8", folder.snapshots / f"step-{STEPS}")
    folder.append("digests", {"step": STEPS, "digest": f"{trained.digests[8]:016x}"})
    with pytest.raises(ZorayError, match="the replicas had"):
        compact(folder.address, None, True, "runs")
    assert (folder.ledger / "commits.bin").read_bytes() == before


@pytest.mark.slow
def test_readers_that_lag_behind_the_floor_go_on_or_are_told(trained, tmp_path):
    folder = copy_of(trained.folder, str(tmp_path / "a"))
    with Ledger.open(folder.ledger, writable=True) as ledger:
        later = list(ledger.commits(1))
        ledger.cut(1)
        server = Served(folder.address, "runs")
        for commit in later:
            ledger.append(commit)
    compact(folder.address, 8, True, "runs")
    server.follow()
    assert server._replica.digest() == trained.digests[STEPS]
    for snapshot in list(folder.path.rglob("step-8*")):
        shutil.rmtree(snapshot)
    with pytest.raises(LedgerError, match="step-8"):
        verify(folder.address, "runs")


@contextmanager
def failing_at(count, error, monkeypatch):
    """Raise an error in place of the `count`-th write to a disk. After a kill, all later ones fail too."""
    calls = []

    def faulty(function):
        def call(*arguments, **keys):
            calls.append(function)
            if len(calls) == count or (len(calls) > count and isinstance(error, Killed)):
                raise error
            return function(*arguments, **keys)

        return call

    files = Files()
    changing = {name: faulty(getattr(files, name)) for name in ("write", "truncate", "fsync", "create", "rename")}
    with monkeypatch.context() as patch:
        for name in ("link", "replace", "unlink", "rmdir", "fsync"):
            patch.setattr(os, name, faulty(getattr(os, name)))
        patch.setitem(Ledger.open.__kwdefaults__, "files", replace(files, **changing))
        with suppress(Killed, ZorayError):
            yield calls


@pytest.fixture(scope="module")
def once_compacted(trained, tmp_path_factory):
    folder = copy_of(trained.folder, str(tmp_path_factory.mktemp("once") / "a"))
    compact(folder.address, 4, True, "runs")
    return folder


@pytest.mark.release
@pytest.mark.parametrize(
    "error",
    [Killed(), pytest.param(OSError(errno.ENOSPC, "No space left on device"), marks=pytest.mark.release)],
    ids=["kill", "full"],
)
def test_a_fault_at_any_write_in_a_folder_loses_nothing(once_compacted, tmp_path, monkeypatch, error):
    floors = set()
    for count in itertools.count(1):
        folder = RunFolder(Path(shutil.copytree(once_compacted.path, tmp_path / str(count))))
        with failing_at(count, error, monkeypatch) as calls:
            compact(folder.address, 8, True, "runs")
        floors.add(floor_of(folder))
        compact(folder.address, 8, True, "runs")
        assert floor_of(folder) == 8 and sorted(os.listdir(folder.ledger)) == ["commits.bin", "floor"]
        assert snapshot_steps(str(folder.ledger / "floor")) == [BEST, 4, 8]
        if len(calls) < count:
            break
    assert floors == {4, 8} and count > 15


@pytest.mark.release
def test_a_kill_at_any_request_to_a_bucket_loses_nothing(once_compacted, s3, monkeypatch):
    """A kill leaves the bucket as it is before a write, so the run is read at each of these moments."""
    folder = copy_of(once_compacted, s3.uri("a"))
    floors = []

    def looking(function):
        def call(*arguments, **keys):
            if "/ledger/" in str(arguments[1:]) or "/snapshots/" in str(arguments[1:]):
                floors.append(floor_of(folder))
            return function(*arguments, **keys)

        return call

    with monkeypatch.context() as patch:
        for name in ("write", "create", "upload", "copy", "delete"):
            patch.setattr(Client, name, looking(getattr(Client, name)))
        compact(folder.address, 8, True, "runs")
    assert floors.count(4) >= 6 and floors.count(8) >= 2 and floor_of(folder) == 8
    assert snapshot_steps(folder.store.locate("ledger/floor")) == [BEST, 4, 8]


@pytest.mark.slow
def test_the_ledger_goes_on_above_its_floor_and_never_below(place, monkeypatch):
    monkeypatch.setattr(ledger_log, "_CHECKED_TAIL", 150)
    folder, _ = new_run(place)
    ledger = folder.store.create_ledger({})
    extend(ledger, 12)
    follower = RunFolder(folder.address).store.open_ledger(quick=True)
    obsolete = replace(floor_at(ledger, 11), head=bytes(32))
    drop(ledger, 10)
    extend(ledger, 4)
    ledger.cut(13)
    extend(ledger, 2)
    for refused in (lambda: ledger.cut(9), lambda: drop(ledger, 9), lambda: ledger.drop(obsolete)):
        with pytest.raises(LedgerError):
            refused()
    with pytest.raises(LedgerError, match="compacted"):
        list(ledger.commits())
    readers = [RunFolder(folder.address).store.open_ledger(quick=quick) for quick in (True, False)]
    if follower.follows(15, ledger.head):
        readers.append(follower)
    for reader in readers:
        assert (reader.first_step, reader.next_step, reader.head) == (5, 15, ledger.head)
        assert [commit.step for chunk in reader.chunks(5) for commit in chunk] == list(range(5, 15))
    assert len(readers) == 3 or folder.store.is_remote


@pytest.mark.parametrize("damaged", [9, 10])
def test_repair_stops_at_the_floor(tmp_path, damaged):
    with Ledger.create(tmp_path, {}) as ledger:
        extend(ledger, 12)
        drop(ledger, 10)
        data = bytearray(ledger.path.read_bytes())
        data[-len(ledger.records(damaged, 12)) + 20] ^= 1
    ledger.path.write_bytes(data)
    if damaged == 10:
        assert Ledger.open(tmp_path, repair=True).next_step == 10
    else:
        with pytest.raises(LedgerError, match="floor"):
            Ledger.open(tmp_path, repair=True)
        assert ledger.path.read_bytes() == data


def test_a_replaced_writer_cannot_rename_its_draft_over_the_ledger(tmp_path):
    old = Ledger.create(tmp_path, {})
    extend(old, 8)
    with pytest.raises(LedgerError):
        old.drop(floor_at(old, 8), confirm=lambda: extend(Ledger.open(tmp_path, writable=True), 1))
    assert Ledger.open(tmp_path).next_step == 9


@pytest.mark.slow
def test_a_bucket_keeps_few_objects_and_its_fences(s3, monkeypatch):
    monkeypatch.setattr(bucket_ledger, "BLOCK", 8)
    folder, _ = new_run(s3.uri("runs"))
    old = folder.store.create_ledger({})
    extend(old, 3)
    new = RunFolder(folder.address).store.open_ledger(writable=True)
    counts = []
    for _ in range(3):
        extend(new, 7)
        drop(new, new.next_step)
        counts.append(len(s3.names("runs/a/ledger/slots")))
    assert counts[1] == counts[2] == CONTEXT + 3 and len(s3.names("runs/a/ledger/packs")) <= 2
    with pytest.raises(LedgerError, match="taken this run over"):
        extend(old, 1)
    s3.write(b"", s3.names("runs/a/ledger/slots")[-1])  # the marker with the floor
    with pytest.raises(LedgerError, match="from a copy"):
        RunFolder(folder.address).store.open_ledger(repair=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "best", "kept"),
    [
        ({}, 3, [3, 7, 8]),
        ({"save_total_limit": 1}, 8, [8]),
        ({"save_steps": 2}, 3, [2, 3, 4, 6, 8]),
        ({"save_steps": 2, "save_total_limit": 0}, 8, [2, 4, 6, 8]),
        ({"save_steps": 2, "save_total_limit": 3}, 3, [3, 6, 8]),
        ({"save_steps": 2, "save_total_limit": 1}, 2, [2, 8]),
        ({"save_steps": 50}, 3, [3, 8]),
    ],
)
def test_the_snapshots_that_stay_are_those_of_transformers(tmp_path, keys, best, kept):
    folder, config = new_run(str(tmp_path), **keys)
    for step in range(1, 10):
        folder.store.write(f"snapshots/step-{step}/snapshot.json", b"{}")
        folder.append("digests", {"step": step, "digest": "0"})
        folder.append("evaluations", evaluation(step, abs(step - best)))
    shelf = Shelf(folder, config)
    shelf.prune(shelf.look(8, None))
    assert snapshot_steps(shelf.place) == [*kept, 9]


def test_forgetting_the_end_of_a_long_table_needs_no_room(tmp_path):
    folder, _ = new_run(str(tmp_path))
    path = folder.path / "metrics/steps.jsonl"
    path.write_text("".join(json.dumps({"step": step, "text": "x" * 999}) + "\n" for step in range(5000)) + '{"st')
    inode = path.stat().st_ino
    folder.forget("steps", 4499)
    assert [row["step"] for row in folder.scan("steps")] == list(range(4500)) and path.stat().st_ino == inode
    sample = [row["step"] for row in folder.sample("steps")]
    assert len(sample) < 2500 and sample[0] == 0 and sample[-500:] == list(range(4000, 4500))


def test_a_converted_file_keeps_its_limit(tmp_path):
    keys = "model_name_or_path: m\ndataset_name: d\nper_device_train_batch_size: 2\nsave_steps: 50\nsave_total_limit: "
    for limit, converted in ((3, 3), (-1, None)):
        (tmp_path / "sft.yaml").write_text(f"{keys}{limit}\n")
        assert convert(tmp_path / "sft.yaml", tmp_path).keys.get("save_total_limit") == converted
