"""A run in a folder of a disk or a shared volume."""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import urlencode, urlsplit

from zoray.errors import RunError
from zoray.ledger.floor import FOLDER as FLOOR
from zoray.ledger.floor import SPARE
from zoray.ledger.framing import FIRST_MAGIC
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import (
    CONFIG,
    LOG,
    MARK,
    REQUESTS,
    RUN_ID,
    STATE,
    TOKEN,
    NoReply,
    Request,
    RunStore,
    is_ledger,
    new_id,
    storage_error,
)
from zoray.ledger.store.folder_lock import FolderLock, held_by, was_locked
from zoray.ledger.store.lock import Lock, Owner, Term
from zoray.ledger.store.mail import FolderMailboxes, Mailboxes
from zoray.system import direct_http, presence, strict_json
from zoray.system.deleting import Proof, draft_in, remove_file, remove_tree, start_of
from zoray.system.files import close_to_others, flush_folders, flush_to_disk, make_folder, nearest_existing, new_files

_NO_LINKS = (errno.EPERM, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)

_FULL = {errno.ENOSPC, errno.EDQUOT}

_RELAY_INTERVAL = 0.5


class FolderStore(RunStore):
    """Keeps each file, each text, the state and the ledger in a file of its own.

    Users ask over HTTP. If the coordinator listens only on another machine, as a guest does, they leave a file.
    """

    is_remote = False
    ledger_file = "ledger/commits.bin"
    out_of_reach = "does not see the run's folder"

    def __init__(self, path: Path) -> None:
        self.path = path
        self.address = str(path)
        self.log_place = self.locate(LOG)

    def exists(self) -> bool:
        return presence.is_dir(self.path)

    def run_names(self) -> list[str]:
        return sorted(path.parent.name for path in self.path.glob(f"*/{CONFIG}"))

    def check_access(self) -> None:
        existing = nearest_existing(self.path)
        if not os.access(existing, os.W_OK | os.X_OK, effective_ids=True):
            number = errno.EROFS if os.statvfs(existing).f_flag & os.ST_RDONLY else errno.EACCES
            raise storage_error(OSError(number, os.strerror(number)), self.path)

    def make(self, config: bytes) -> bool:
        try:
            make_folder(self.path, exist_ok=False)
        except FileExistsError:
            return False
        try:
            _write_new(self.path / RUN_ID, new_id())
            for name in ("metrics", "snapshots"):
                (self.path / name).mkdir()
            self.write(CONFIG, config)
        except OSError:
            remove_tree(self.path, Proof.made(self.path), ignore_errors=True)
            raise
        return True

    def proof(self) -> Proof | None:
        return (
            Proof.by_content(self.path, start_of(self.path / RUN_ID), lambda content: content.startswith(MARK))
            or Proof.by_content(self.path, start_of(self.path / self.ledger_file), is_ledger)
            or Proof.by_content(self.path, start_of(self.path / FLOOR / SPARE), is_ledger)
            or (Proof(self.address) if was_locked(self.path) else None)
        )

    def make_secret(self) -> None:
        self.path.mkdir(parents=True, exist_ok=True)
        self.path.chmod(0o700)

    def set_aside(self) -> Path:
        """Rename the folder before it is deleted: on NFS, a folder with an open file can only be renamed."""
        return self.path.rename(self.path.with_name(f".{self.path.name}.{secrets.token_hex(4)}"))

    def delete(self, lock: Lock | None = None) -> None:
        self.require_proof()
        aside = self.set_aside()
        if lock is not None:
            lock.release()  # NFS deletes the folder only once the lock's files are closed
        remove_tree(aside, Proof.made(aside), ignore_errors=True)

    def read(self, name: str) -> bytes | None:
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return (self.path / name).read_bytes()
        return None

    def has(self, name: str) -> bool:
        return presence.is_file(self.path / name)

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

    def remove(self, name: str, proof: Proof) -> None:
        remove_file(self.path / name, proof)

    def clear(self, folder: str, proof: Proof) -> None:
        for path in (self.path / folder).glob("*"):  # with the drafts
            if not path.name.startswith(".nfs"):  # deleted already, and still open
                remove_file(path, proof)

    def local_file(self, name: str) -> nullcontext[Path]:
        return nullcontext(self.path / name)

    def local_folder(self) -> Path:
        return self.path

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
        if not presence.exists(path):
            return
        # Rows are in the order of their steps. Cutting off the last ones takes no time, and no room on a full disk.
        with path.open("r+b") as file:
            end = _end_of_rows(file, after)
            if end < file.seek(0, os.SEEK_END):
                file.truncate(end)
                flush_to_disk(file.fileno())  # a digest that came back would vouch for a snapshot of removed commits
            file.seek(max(0, end - 1))
            if file.read(1) not in (b"", b"\n"):
                file.write(b"\n")

    def log_handler(self) -> logging.Handler:
        return _LogHandler(self.path / LOG, encoding="utf-8", errors="backslashreplace")

    def read_state(self) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            state = json.loads((self.path / STATE).read_bytes())
            return state if isinstance(state, dict) else {}
        return {}

    def write_state(self, state: Mapping[str, Any]) -> None:
        content = strict_json.dumps(state, indent=2).encode() + b"\n"
        try:
            self.write(STATE, content)
        except OSError as error:
            if not self.has(STATE) or not {error.errno, getattr(error.__cause__, "errno", None)} & _FULL:
                raise
            with (self.path / STATE).open("r+b") as file:  # its block has room to say that the disk is full
                file.write(content)
                file.truncate()

    def has_ledger(self) -> bool:
        return presence.exists(self.path / self.ledger_file)

    def needs_migration(self) -> bool:
        with suppress(OSError), (self.path / self.ledger_file).open("rb") as file:
            return file.read(len(FIRST_MAGIC)) == FIRST_MAGIC
        return False

    def create_ledger(self, header: Mapping[str, Any]) -> Ledger:
        return Ledger.create(self.path / "ledger", header)

    def open_ledger(self, *, writable: bool = False, repair: bool = False, quick: bool = False) -> Ledger:
        return Ledger.open(self.path / "ledger", writable=writable, repair=repair, quick=quick)

    def lock(self) -> Lock:
        return FolderLock(self.path)

    def owner(self) -> Owner | None:
        owner = held_by(self.path)
        return owner if owner and self.proof() else None  # any program may have a file called `lock`

    def shows(self, term: Term) -> bool:
        return term.job.encode() in (self.read("lock") or b"")

    def keep_token(self, token: str) -> None:
        close_to_others(self.path)  # the folder may be open, and its state and its log get the page's token
        self.remove(TOKEN, Proof.of_job(self.path))
        with open(os.open(self.path / TOKEN, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(token)

    def mailboxes(self) -> Mailboxes:
        return FolderMailboxes(self.path)

    async def relay(self, status: Callable[[], Any], carry_out: Callable[[Request], None]) -> None:
        while True:
            await asyncio.sleep(_RELAY_INTERVAL)
            for path in (self.path / REQUESTS).glob("*.json"):
                with suppress(OSError, ValueError, KeyError, TypeError):  # its sender hears nothing, and says so
                    request = json.loads(path.read_bytes())
                    remove_file(path, Proof.of_job(self.path))
                    reply = strict_json.dumps_exactly(asdict(status()))
                    self.mailboxes().write(f"{REQUESTS}/{path.stem}.reply", reply.encode())
                    if request["path"] != "/status":
                        carry_out(request)

    def ask(self, request: Request, timeout: float) -> bytes:
        state = self.read_state()
        if "metrics_url" not in state:
            # `zoray submit` returns before there is a coordinator, and `scale` or `stop` may follow at once.
            raise NoReply("it is just starting", retry=request["path"] != "/status")
        query = urlencode({name: value for name, value in request.items() if name != "path"})
        url = f"{state['metrics_url'].removesuffix('/metrics')}{request['path']}?{query}"
        if urlsplit(url).hostname == "127.0.0.1" and state.get("host") != socket.gethostname():
            return self._ask_by_file(request, timeout, f"it listens only on its own machine, {state.get('host')}")
        try:
            token = state.get("page_token") if request["path"] == "/status" else (self.path / TOKEN).read_text()
            headers = {"Authorization": f"Bearer {token}"}
            return direct_http.request("GET", url, headers=headers, timeout=timeout).content
        except PermissionError as error:
            raise RunError(f"Only the owner of {self.path.name} can change it.", where=self.locate(TOKEN)) from error
        except OSError as error:
            raise NoReply(str(direct_http.root_cause(error)), retry=True) from error

    def _ask_by_file(self, request: Request, timeout: float, why: str) -> bytes:
        name = f"{REQUESTS}/{secrets.token_hex(8)}"
        deadline = time.monotonic() + timeout
        try:
            self.mailboxes().write(f"{name}.json", json.dumps(request).encode())
            while f"{Path(name).name}.reply" not in self.names(REQUESTS):  # NFS remembers that a file was missing
                if time.monotonic() > deadline:
                    raise NoReply(why)
                time.sleep(_RELAY_INTERVAL / 5)
            return (self.path / f"{name}.reply").read_bytes()
        except OSError as error:
            raise NoReply(f"{why}, and its folder cannot be written") from error
        finally:
            with suppress(OSError):
                self.mailboxes().remove([f"{name}.json", f"{name}.reply"])

    def _sync_folders(self, name: str) -> None:
        flush_folders(self.path / parent for parent in Path(name).parents)


class _LogHandler(logging.FileHandler):
    """Loses its last lines on a full disk. The next commit or row then ends the run, and says why."""

    def close(self) -> None:
        with suppress(OSError):
            super().close()


def _end_of_rows(file: BinaryIO, step: int) -> int:
    """Return the offset behind the last row of a table that is of `step` or earlier."""
    end = file.seek(0, os.SEEK_END)
    window = 1 << 14
    while end:
        start = file.seek(max(0, end - window))
        lines = file.read(end - start).splitlines(keepends=True)
        for line in reversed(lines[1:] if start else lines):  # the first may be a part
            with suppress(ValueError):
                if int(json.loads(line)["step"]) <= step:
                    return end
            end -= len(line)
        window *= 2
    return 0


def _create_whole(path: Path, content: bytes) -> None:
    """Make a file, or raise FileExistsError. Without hard links, as on SMB, a crash may leave a part of it."""
    with draft_in(path.parent) as draft:
        try:
            _write_new(draft, content)
            os.link(draft, path)
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            _write_new(path, content)


def _write_new(path: Path, content: bytes) -> None:
    with path.open("xb") as file:
        file.write(content)
        file.flush()
        flush_to_disk(file.fileno())
