"""`zoray delete` removes one run's files, and nothing else."""

import errno
import io
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from launch.joining.life import _remove_leftovers
from tests.support.paths import ROOT
from zoray.ledger.store import open_store
from zoray.ledger.store.folder_lock import FolderLock
from zoray.ledger.store.objects import Objects
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder
from zoray.run.own_files import RUN, Listing
from zoray.run.snapshot_owner import take_for_new_run


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("mine")
    return path


def test_it_says_what_goes_and_asks(zoray, copied, monkeypatch):
    before = contents(copied.path)
    for answer in ("n\n", ""):
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))
        said = zoray("delete", copied.address)
        assert said.status == 6 and copied.address in said.out and "ledger" in said.out
        assert contents(copied.path) == before
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    assert zoray("delete", copied.address).status == 0 and not copied.path.exists()


def test_other_files_keys_and_the_targets_of_links_stay(zoray, copied, tmp_path):
    elsewhere = tmp_path / "elsewhere"
    copied.write_config(copied.config([f"snapshot_dir={elsewhere}"]))
    take_for_new_run(copied, copied.config())
    snapshot = write(elsewhere / copied.name / "step-1/snapshot.json")
    write(copied.path / "inputs/replaced-code/step-2/rewards.py")
    staying = [write(elsewhere / name) for name in ("other/step-1/part", f"{copied.name}/notes")]
    staying.append(write(copied.path / "export/model"))
    for link in (
        copied.path / "tensorboard",
        copied.path / "metrics/events.jsonl",
        snapshot.parent.with_name("step-2"),
    ):
        link.symlink_to(elsewhere / "other")
    make_key(str(copied.path / "key"))
    key = contents(copied.path / "key")
    said = zoray("delete", copied.address, "--yes")
    assert said.status == 0 and "export" in said.out and str(elsewhere / copied.name) in said.out
    assert sorted(os.listdir(copied.path)) == ["export", "key"] and contents(copied.path / "key") == key
    assert all(path.read_text() == "mine" for path in staying) and not snapshot.exists()


def test_a_live_run_a_link_a_project_and_a_key_are_refused(zoray, copied, tmp_path):
    def refusal(run):
        before = contents(tmp_path)
        said = zoray("delete", str(run), "--yes")
        assert said.status == 6 and contents(tmp_path) == before
        return said.err

    with copied.store.lock():
        assert "zoray stop" in refusal(copied.path)
    (tmp_path / "link").symlink_to(copied.path)
    assert copied.address in refusal(f"{tmp_path}/link/") and copied.address in refusal(f"{tmp_path}/link/.")
    data = write(tmp_path / "project/inputs/data")
    shutil.copy(copied.config_path, tmp_path / "project")
    assert "ledger" in refusal(tmp_path / "project")
    make_key(str(copied.path / "inputs/zoray-upload/key"))
    assert "privacy key" in refusal(copied.path)
    (copied.path / "lock").unlink()
    (copied.path / "lock").symlink_to(data)
    assert "is a link" in refusal(copied.path)


def test_a_deletion_that_failed_is_repeated_also_on_a_full_disk(zoray, copied, monkeypatch):
    unlink = Path.unlink

    def only_the_ledger(path, **options):
        if path.name != "commits.bin":
            raise PermissionError(errno.EACCES, "denied")
        unlink(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", only_the_ledger)
        assert zoray("delete", copied.address, "--yes").status == 5 and not copied.store.has_ledger()
    monkeypatch.setattr(FolderLock, "_write_claim", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert zoray("delete", copied.address, "--yes").status == 0 and not copied.path.exists()


@pytest.mark.slow
def test_a_run_in_a_bucket_is_deleted_and_its_neighbor_is_not(zoray, built, s3):
    assert zoray("copy", built.folder.address, "--to", s3.uri("runs", "a")).status == 0
    s3.write(b"mine", "runs", "a", "ledger.txt")
    s3.write(b"mine", "runs", "ab", "config.yaml")
    assert zoray("delete", "a", "--output-dir", s3.uri("runs"), "--yes").status == 0
    assert s3.names("runs/a") == ["runs/a/ledger.txt", "runs/ab/config.yaml"]
    s3.write(b"late", "runs", "a", "orders", "current")
    _remove_leftovers(s3.uri("runs", "a"))  # as a guest does that finds its run deleted
    assert s3.names("runs/a/") == ["runs/a/ledger.txt"]


@pytest.mark.slow
def test_the_probes_of_an_interrupted_start_take_no_name_and_are_deleted(zoray, s3, monkeypatch):
    alone, with_run = (open_store(s3.uri("runs", name)) for name in "ab")
    with monkeypatch.context() as patch:
        patch.setattr(Objects, "remove", Mock())
        alone.check_conditions()
        with_run.check_conditions()
    assert s3.names("runs/a") and not alone.exists()
    assert with_run.make(f"snapshot_dir: {s3.uri('shelf')}\n".encode())
    with_run.create_ledger({}).close()
    take_for_new_run(RunFolder(with_run.address), Mock(snapshot_dir=s3.uri("shelf")))
    s3.write(b"{}", "shelf", "b", "step-1", "snapshot.json")
    for store in (alone, with_run):
        assert zoray("delete", store.address, "--yes").status == 0
    assert not s3.names("runs") and not s3.names("shelf")


def test_all_files_in_the_runs_of_each_release_are_known():
    runs = [path.parents[1] for path in ROOT.glob("tests/compatibility/**/ledger/commits.bin")]
    runs = [run for run in runs if not open_store(run).needs_migration()]
    assert runs and not [f"{run}/{path}" for run in runs for path in Listing(str(run), RUN).others]
