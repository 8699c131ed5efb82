"""A file that cannot be read is not taken for a missing one."""

import errno
import os

import pytest

from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.system import presence


def test_files_folders_and_what_is_missing(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    paths = [tmp_path / name for name in ("file", ".", "missing", "file/below", "loop")]
    assert list(map(presence.exists, paths)) == [True, True, False, False, False]
    assert list(map(presence.is_file, paths)) == [True, False, False, False, False]
    assert list(map(presence.is_dir, paths)) == [False, True, False, False, False]


@pytest.mark.parametrize("code", [errno.ESTALE, errno.EIO, errno.EACCES])
def test_a_ledger_that_cannot_be_read_is_neither_missing_nor_replaced(code, tmp_path, monkeypatch):
    store = RunFolder(tmp_path).store
    store.create_ledger({"run_seed": 0}).close()
    commits = tmp_path / "ledger/commits.bin"
    before = commits.read_bytes()
    stat = os.stat

    def failing(path, **options):
        if path == commits:
            raise OSError(code, os.strerror(code))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", failing)
    for call in (store.has_ledger, lambda: Ledger.create(commits.parent, {"run_seed": 1})):
        with pytest.raises(OSError, match=os.strerror(code)):
            call()
    assert commits.read_bytes() == before
