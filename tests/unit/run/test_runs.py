"""Run folders: their names, finding them, and files that survive a crash."""

from __future__ import annotations

import errno
import os
import re
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.configs import folder_config
from zoray.errors import RunError
from zoray.ledger.store.folder_lock import FolderLock
from zoray.run.folder import RunFolder


def test_a_run_is_found_by_name_and_path_and_never_overwritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made = folder_config(tmp_path / "runs", run_name="a", learning_rate=3e-5)
    folder = RunFolder.create(made, "ignored")
    monkeypatch.chdir(tmp_path)
    for run in ("a", "runs/a", str(folder.path)):
        assert RunFolder.find(run).path == folder.path
    assert folder.config() == made and folder.config(["replicas=5"]).replicas == 5
    with pytest.raises(RunError, match="The run a exists already") as caught:
        RunFolder.create(folder_config(tmp_path / "runs", run_name="a"), "x")
    assert caught.value.advice and "zoray resume a`" in caught.value.advice


def test_a_drawn_name_that_is_taken_is_drawn_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    digits = iter(["aaaa", "aaaa", "bbbb"])
    monkeypatch.setattr("zoray.run.folder.secrets.token_hex", lambda _: next(digits))
    assert [RunFolder.create(folder_config(tmp_path), "run").name for _ in range(2)] == ["run-aaaa", "run-bbbb"]


def test_a_name_is_made_from_that_of_the_configuration(tmp_path: Path) -> None:
    for stem, start in (("sst2", "sst2"), ("a b/ü", "a-b"), ("...", "run")):
        assert re.fullmatch(rf"{start}-[0-9a-f]{{4}}", RunFolder.create(folder_config(tmp_path), stem).name)


def test_a_run_that_cannot_be_found_is_explained(tmp_path: Path) -> None:
    for name in ("b", "c"):
        RunFolder.create(folder_config(tmp_path, run_name=name), "x")
    with pytest.raises(RunError, match="no run 'a'") as caught:
        RunFolder.find("a", str(tmp_path))
    assert caught.value.advice.startswith("give one of: b, c;") and "--address" in caught.value.advice
    (tmp_path / "b" / "ledger").mkdir()
    (tmp_path / "b" / "config.yaml").unlink()
    with pytest.raises(RunError, match=r"The run b has no config\.yaml"):
        RunFolder.find("b", str(tmp_path))


def test_metrics_survive_a_crash_and_forget_removed_commits(tmp_path: Path) -> None:
    folder = RunFolder.create(folder_config(tmp_path, run_name="a"), "x")
    for step, loss in ((0, 3.0), (2, 1.0), (1, 2.0), (2, 1.5), (3, 9.0)):
        folder.append("steps", {"step": step, "loss": loss})
    with (folder.path / "metrics" / "steps.jsonl").open("a") as file:
        file.write('{"step": 4, "lo')
    assert [row["loss"] for row in folder.rows("steps")] == [3.0, 2.0, 1.5, 9.0]
    folder.forget("steps", after=2)
    folder.append("steps", {"step": 3, "loss": 1.0})
    assert [row["loss"] for row in folder.rows("steps")] == [3.0, 2.0, 1.5, 1.0]
    assert list(folder.rows("digests")) == []


def test_the_state_is_what_was_written_last(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    assert folder.read_state() == {}
    for state in ({"status": "running"}, {"status": "done"}):
        folder.write_state(state)
        assert folder.read_state() == state
    (folder.path / "state.json").write_bytes(b'{"status": "ru')
    assert folder.read_state() == {}


def test_snapshots_are_where_the_configuration_says(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "runs" / "a")
    for given, place in (
        (None, f"{tmp_path}/runs/a/snapshots"),
        ("/mnt/snapshots/", "/mnt/snapshots/a"),
        ("../s", f"{tmp_path}/runs/../s/a"),
        ("s3://bucket/s", "s3://bucket/s/a"),
    ):
        assert folder.snapshots_of(folder_config(tmp_path, snapshot_dir=given)) == place


@pytest.fixture
def foreign_volume() -> Iterator[Path]:
    """A folder that this process may read and not write. It has the folder of a run, `old`."""
    root = os.geteuid() == 0
    with tempfile.TemporaryDirectory() as name:  # others cannot enter pytest's folders
        volume = Path(name)
        (volume / "old").mkdir(0o555)
        volume.chmod(0o555)
        if root:
            os.seteuid(1000)
        try:
            yield volume
        finally:
            if root:
                os.seteuid(0)
            volume.chmod(0o700)


@pytest.mark.parametrize(
    "write",
    [
        lambda volume: RunFolder(volume / "runs").store.check_access(),
        lambda volume: RunFolder.create(folder_config(volume / "runs"), "x"),
        lambda volume: FolderLock(volume / "old").acquire(),
    ],
)
def test_a_volume_of_another_user_is_a_fault_of_the_disk_with_advice(write: Any, foreign_volume: Path) -> None:
    with pytest.raises(RunError, match="Permission denied") as caught:
        write(foreign_volume)
    assert caught.value.exit_code == 5
    assert f"chown -R {os.geteuid()}:" in str(caught.value.advice) and str(foreign_volume) in str(caught.value.advice)


@pytest.mark.parametrize("has_links", [True, False])
def test_one_of_many_creates_a_record(tmp_path: Path, has_links: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*paths: Path) -> None:
        raise OSError(errno.EOPNOTSUPP, "no hard links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    store = RunFolder(tmp_path).store
    with ThreadPoolExecutor(8) as writers:
        won = list(writers.map(lambda writer: store.create("budget/0", bytes([writer])), range(8)))
    assert sum(won) == 1 and store.read("budget/0") == bytes([won.index(True)])
    assert store.names("budget") == ["0"]
