"""A run in a folder of a disk or a shared volume."""

from __future__ import annotations

import errno
import json
import logging
import os
import secrets
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from zoray._core.files import new_files
from zoray._core.ledger.log import Ledger
from zoray._core.store.base import CONFIG, LOG, STATE, RunStore

_NO_LINKS = (errno.EPERM, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)


class FolderStore(RunStore):
    """Keeps each file, each text, the state and the ledger in a file of its own."""

    is_remote = False
    ledger_file = "ledger/commits.bin"

    def __init__(self, path: Path) -> None:
        self.path = path
        self.address = str(path)

    def read(self, name: str) -> bytes | None:
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return (self.path / name).read_bytes()
        return None

    def write(self, name: str, content: bytes) -> None:
        path = self.path / name
        with new_files(str(path.parent)) as new:
            (new / path.name).write_bytes(content)
        self._sync_folders(name)

    def create(self, name: str, content: bytes) -> bool:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            _create_whole(path, content)
        self._sync_folders(name)
        return self.read(name) == content

    def names(self, folder: str = "") -> list[str]:
        with suppress(FileNotFoundError, NotADirectoryError):
            return sorted(name for name in os.listdir(self.path / folder) if not name.startswith(".new-"))
        return []

    def make(self, config: bytes) -> bool:
        try:
            for name in ("", "metrics", "snapshots"):
                (self.path / name).mkdir(parents=True)
            self.write(CONFIG, config)
        except FileExistsError:
            return False
        except OSError:
            shutil.rmtree(self.path, ignore_errors=True)
            raise
        return True

    def set_aside(self) -> Path:
        """Rename the folder before it is deleted: on NFS, a folder with an open file can only be renamed."""
        return self.path.rename(self.path.with_name(f".{self.path.name}.{secrets.token_hex(4)}"))

    def delete(self) -> None:
        shutil.rmtree(self.set_aside(), ignore_errors=True)

    def append(self, name: str, lines: str) -> None:
        with (self.path / name).open("ab") as file:
            file.write(lines.encode())

    def size(self, name: str) -> int:
        with suppress(FileNotFoundError):
            return (self.path / name).stat().st_size
        return 0

    def lines(self, name: str, start: int = 0) -> Iterator[bytes]:
        with suppress(FileNotFoundError), (self.path / name).open("rb") as file:
            file.seek(start)
            yield from file

    def forget(self, name: str, after: int) -> None:
        path = self.path / name
        if not path.exists():
            return
        with new_files(str(path.parent)) as new, (new / path.name).open("wb") as file:
            for line in self.lines(name):
                with suppress(ValueError):
                    if int(json.loads(line)["step"]) <= after:
                        file.write(line.rstrip() + b"\n")

    def log_handler(self) -> logging.Handler:
        return logging.FileHandler(self.path / LOG, encoding="utf-8", errors="backslashreplace")

    def read_state(self) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            state = json.loads((self.path / STATE).read_bytes())
            return state if isinstance(state, dict) else {}
        return {}

    def write_state(self, state: Mapping[str, Any]) -> None:
        self.write(STATE, json.dumps(state, indent=2).encode() + b"\n")

    def flush(self) -> None:
        """Do nothing: a folder holds no change back."""

    def has_ledger(self) -> bool:
        return (self.path / self.ledger_file).exists()

    def create_ledger(self, header: Mapping[str, Any]) -> Ledger:
        return Ledger.create(self.path / "ledger", header)

    def open_ledger(self, *, writable: bool = False, repair: bool = False, quick: bool = False) -> Ledger:
        return Ledger.open(self.path / "ledger", writable=writable, repair=repair, quick=quick)

    def _sync_folders(self, name: str) -> None:
        for parent in Path(name).parents:
            fd = os.open(self.path / parent, os.O_RDONLY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)


def _create_whole(path: Path, content: bytes) -> None:
    """Make a file, or raise FileExistsError. Without hard links, as on SMB, a crash may leave a part of it."""
    draft = path.with_name(f".new-{secrets.token_hex(8)}")
    try:
        _write_new(draft, content)
        os.link(draft, path)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        _write_new(path, content)
    finally:
        draft.unlink(missing_ok=True)


def _write_new(path: Path, content: bytes) -> None:
    with path.open("xb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
