"""The lock of a run: one writer, whose death frees the run, and whose silence does on another machine."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.paths import ROOT
from zoray.errors import RunError
from zoray.ledger.store.folder_lock import FolderLock, held_by
from zoray.run.folder import RunFolder

OTHER = {"host": "elsewhere", "pid": 17, "since": "2026-01-02T03:04:05+00:00", "run": "a"}
HOLDER = """
import sys
from pathlib import Path
from zoray.ledger.store.folder_lock import FolderLock
FolderLock(Path(sys.argv[1])).acquire()
print("held", flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "a").mkdir()
    return tmp_path / "a"


def write(folder: Path, content: bytes, age: float) -> None:
    """A lock file as another machine left it so many seconds ago."""
    (folder / "lock").write_bytes(content)
    os.utime(folder / "lock", (time.time() - age, time.time() - age))


@contextmanager
def holder(folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process that holds the lock."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(folder)], cwd=ROOT, stdin=pipe, stdout=pipe, text=True
    ) as it:
        try:
            assert it.stdout is not None and it.stdout.readline() == "held\n"
            yield it
        finally:
            it.kill()


def test_a_lock_is_taken_and_given_back(folder: Path) -> None:
    assert held_by(folder) is None
    with FolderLock(folder) as taken:
        owner = held_by(folder)
        assert owner is not None and (owner["host"], owner["pid"]) == (socket.gethostname(), os.getpid())
        assert taken.renew() and not taken.lost
        with pytest.raises(RunError, match=f"process {os.getpid()}"):
            FolderLock(folder).acquire(break_lock=True)
    assert held_by(folder) is None and not taken.renew()
    taken.release()
    FolderLock(folder).acquire().release()
    assert sorted(os.listdir(folder)) == [".flock", "lock"]


@pytest.mark.slow
def test_another_process_keeps_the_run_until_it_is_killed(folder: Path) -> None:
    with holder(folder) as other:
        write(folder, (folder / "lock").read_bytes(), age=1000.0)  # it hangs, perhaps, but it is there
        for break_lock in (False, True):
            with pytest.raises(RunError, match=f"process {other.pid} on {socket.gethostname()}") as caught:
                FolderLock(folder).acquire(break_lock)
            assert "zoray stop a" in str(caught.value.advice)
        assert held_by(folder) is not None
        other.kill()
        other.wait()
        assert held_by(folder) is None
        FolderLock(folder).acquire().release()


@pytest.mark.parametrize("content", [json.dumps(OTHER).encode(), b'{"host": "elsewh', b"\0" * 80, b"[1]", b"{}"])
def test_another_machine_keeps_the_run_while_it_shows_that_it_is_alive(folder: Path, content: bytes) -> None:
    write(folder, content, age=10.0)
    with pytest.raises(RunError, match="may still be written") as caught:
        FolderLock(folder).acquire()
    assert "--break-lock" in str(caught.value.advice) and (folder / "lock").read_bytes() == content
    assert held_by(folder) is not None
    write(folder, content, age=31.0)
    assert held_by(folder) is None
    FolderLock(folder).acquire().release()


def test_a_lock_from_the_future_lapses_by_the_own_clock(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    waited = 0.0
    monkeypatch.setattr("zoray.ledger.store.lock.time", SimpleNamespace(time=time.time, monotonic=lambda: waited))
    for renewal in range(3):
        write(folder, json.dumps(OTHER).encode(), age=-3600.0 - renewal)
        assert held_by(folder) is not None
        waited += 29.0
        assert held_by(folder) is not None
    waited += 2.0
    assert held_by(folder) is None
    FolderLock(folder).acquire().release()


def test_another_machine_that_is_known_to_be_gone_is_overridden(folder: Path) -> None:
    write(folder, json.dumps(OTHER).encode(), age=1.0)
    with FolderLock(folder).acquire(break_lock=True) as taken:
        assert json.loads(taken.path.read_text())["host"] == socket.gethostname()


def test_a_process_notices_that_its_run_was_taken(folder: Path) -> None:
    with FolderLock(folder) as taken:
        write(folder, json.dumps(OTHER).encode(), age=0.0)
        assert not taken.renew() and taken.lost
    assert json.loads((folder / "lock").read_text()) == OTHER
    with FolderLock(folder).acquire(break_lock=True) as taken:
        taken.path.unlink()
        assert not taken.renew() and taken.lost


def test_without_flock_the_time_of_change_decides(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(fd: int, kind: int) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(fcntl, "flock", missing)
    with FolderLock(folder):
        with pytest.raises(RunError, match="may still be written"):
            FolderLock(folder).acquire()
        os.utime(folder / "lock", (0, 0))
        FolderLock(folder).acquire().release()


def test_a_look_does_not_pass_for_a_writer(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`held_by` has the lock for an instant; it ends after the first attempt to take the run."""
    (folder / ".flock").touch()
    looking, flock = os.open(folder / ".flock", os.O_RDONLY), fcntl.flock
    flock(looking, fcntl.LOCK_SH)

    def first(fd: int, kind: int) -> None:
        monkeypatch.setattr(fcntl, "flock", flock)
        try:
            flock(fd, kind)
        finally:
            os.close(looking)

    monkeypatch.setattr(fcntl, "flock", first)
    FolderLock(folder).acquire().release()


def test_a_folder_that_is_missing_or_replaced(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RunError, match=r"(?s)No such file.*nowhere"):
        FolderLock(folder / "nowhere").acquire()
    flock = fcntl.flock

    def replaced(fd: int, kind: int) -> None:
        monkeypatch.setattr(fcntl, "flock", flock)
        folder.rename(folder.with_name("old"))
        folder.mkdir()
        (folder / "lock").touch()
        flock(fd, kind)

    monkeypatch.setattr(fcntl, "flock", replaced)
    with pytest.raises(RunError, match="replaced at this moment"):
        FolderLock(folder).acquire()
    FolderLock(folder).acquire().release()


@pytest.mark.slow
@pytest.mark.parametrize("host", ["elsewhere", socket.gethostname()])
@pytest.mark.parametrize(("age", "break_lock"), [(31.0, False), (1.0, True)])
def test_the_flock_that_nfs_keeps_for_a_dead_machine_does_not_keep_the_run(
    folder: Path, host: str, age: float, break_lock: bool
) -> None:
    claim = json.dumps({**OTHER, "host": host, "system": "of the pod before"}).encode()
    with (folder / ".flock").open("w") as kept:
        fcntl.flock(kept, fcntl.LOCK_EX)
        write(folder, claim, age=1.0)
        with pytest.raises(RunError, match="--break-lock"):
            FolderLock(folder).acquire()
        write(folder, claim, age)
        assert (held_by(folder) is not None) == break_lock
        with FolderLock(folder).acquire(break_lock), pytest.raises(RunError, match=f"process {os.getpid()}"):
            FolderLock(folder).acquire(break_lock=True)


def test_a_new_pod_of_the_same_name_does_not_wait_if_the_flock_is_free(folder: Path) -> None:
    write(folder, json.dumps({**OTHER, "host": socket.gethostname(), "system": "of the pod before"}).encode(), age=1.0)
    assert held_by(folder) is None
    FolderLock(folder).acquire().release()


def test_a_run_on_an_smb_mount_of_another_user(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on Azure Files: modes and times cannot be set, and a file with a flock cannot be read by others."""
    touch = os.utime

    def refuse(*arguments: object, **options: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "chmod", refuse)
    monkeypatch.setattr(os, "utime", lambda file, times=None: refuse() if times else touch(file))
    RunFolder(folder).write_state({"state": "running"})
    assert RunFolder(folder).read_state() == {"state": "running"}
    with FolderLock(folder) as lock, lock.path.open() as claim:
        fcntl.flock(claim, fcntl.LOCK_EX | fcntl.LOCK_NB)  # so nobody else has one
        touch(lock.path, (0, 0))
        assert lock.renew() and lock.path.stat().st_mtime > 0
