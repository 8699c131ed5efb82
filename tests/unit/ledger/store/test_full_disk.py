"""A full disk, at each kind of write: the run ends at its last commit with advice, and can be continued."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.coordinator_loop import train
from tests.support.full_disk import full
from zoray.ledger.store import folder as folder_store
from zoray.run.folder import RunFolder, StorageError


@pytest.mark.parametrize(("kind", "step"), [("commit", 1), ("fsync", 1), ("steps", 2), ("digests", 3)])
def test_the_run_ends_at_its_last_commit(tmp_path, kind, step):
    def disturb(coordinator):
        ledger = coordinator.training.ledger
        store = coordinator.folder.store
        append = store.append

        def full_from_step_1(call):
            return lambda *arguments: (full if ledger.next_step else call)(*arguments)

        def append_a_part(name, lines):
            is_full = kind in name and json.loads(lines)["step"]
            append(name, lines[:5] if is_full else lines)
            if is_full:
                full()

        if name := {"commit": "write", "fsync": "fsync"}.get(kind):
            ledger._files = replace(ledger._files, **{name: full_from_step_1(getattr(ledger._files, name))})
        store.append = append_a_part

    finish, rows = train(tmp_path, disturb)
    assert (finish.reason, finish.step) == ("storage", step) and "zoray compact" in finish.advice
    (folder,) = RunFolder.all(str(tmp_path))
    with folder.store.open_ledger(writable=True) as ledger:
        assert ledger.next_step == step and not ledger.warnings
    folder.forget("steps", step - 1)
    folder.append("steps", {"step": step})
    assert [row["step"] for row in folder.scan("steps")] == [*rows, step]


def test_the_state_the_log_and_the_handover_do_not_hide_the_cause(copied, monkeypatch):
    copied.write_state({"state": "running", "metrics_url": "x" * 99})
    handler = copied.store.log_handler()
    with copied.store.lock() as lock:
        monkeypatch.setattr(folder_store, "new_files", full)
        monkeypatch.setattr(Path, "write_bytes", full)
        handler.flush = full
        handler.close()
        copied.write_state({"state": "storage"})
        with pytest.raises(StorageError, match="zoray compact"):
            lock.term.write_note("handover.json", b"{}")
    assert copied.read_state() == {"state": "storage"}
