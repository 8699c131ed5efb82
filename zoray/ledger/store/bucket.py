"""A run in a bucket of S3 or Google Cloud Storage."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from zoray.errors import LedgerError, ZorayError
from zoray.ledger.framing import encode_header
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import CONFIG, LOG, MARK, NoReply, Request, RunStore, is_ledger, new_id
from zoray.ledger.store.bucket_lock import BucketLock, hold, living_owner
from zoray.ledger.store.ledger import HEADER, BucketLedger
from zoray.ledger.store.lock import Lock, Owner, Term
from zoray.ledger.store.mail import GUESTS, BucketMailboxes, Mailboxes
from zoray.ledger.store.manifest import CHUNKS, VERSIONS, Manifest, Manifests
from zoray.ledger.store.objects import PROBE, Objects
from zoray.system import strict_json
from zoray.system.deleting import Proof
from zoray.system.files import cache_root

_RELAY_INTERVAL = 0.25

_LATE_MAIL = re.compile(rf"{GUESTS}/[^/]+/(replies/)?[0-9a-f]{{16}}[-0-9a-f.]*")
"""What a guest may have written to a run that was deleted a moment before."""

_threads = ThreadPoolExecutor(256, "store")
"""Threads for `off_loop`. asyncio's own are few, and a commit must not queue behind the reads of joining replicas."""


class BucketStore(RunStore):
    """Keeps each file in an object, and the ledger in slots. All else is in the manifest, also users' requests."""

    is_remote = True
    ledger_file = HEADER
    own_names = RunStore.own_names | {VERSIONS, CHUNKS}
    out_of_reach = "lacks the bucket's credentials"

    def __init__(self, address: str) -> None:
        self.objects = Objects(address)
        self.manifests = Manifests(self.objects)
        self.address = self.objects.address
        self.log_place = f"`zoray logs {self.address}`"
        self._header: bytes | None = None
        self._lapse: float | None = None
        self._gone_owner: Owner | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return BucketStore, (self.address,)

    def exists(self) -> bool:
        return bool(self.names())

    def run_names(self) -> list[str]:
        return [name for name in self.names() if re.fullmatch(r"\w[\w.-]*", name) and self.has(f"{name}/{CONFIG}")]

    def check_access(self) -> None:
        self.has_ledger()  # one read; the lock will test the writes

    def check_conditions(self) -> None:
        self.objects.check_conditions()

    def make(self, config: bytes) -> bool:
        if self.has(CONFIG):
            return False
        # Not `names`: some stores go on listing a folder whose objects are deleted.
        names = {name for name in self.objects.sizes() if not _LATE_MAIL.fullmatch(name)}
        if not all(map(PROBE.fullmatch, names)) or any(self.objects.is_lookalike(name) for name in names):
            return False
        self.check_conditions()
        return self.create(CONFIG, config + b"# " + new_id() + b"\n")

    def proof(self) -> Proof | None:
        # The configuration ends with the ID until a job writes it again. By then there is a manifest.
        return (
            Proof.by_content(self.address, self.read(HEADER), is_ledger)
            or Proof.by_content(self.address, self.read(CONFIG), lambda content: b"\n# " + MARK in content)
            or (Proof(self.address) if self.manifests.current().version else None)
        )

    def make_secret(self) -> None:
        self.check_conditions()

    def delete(self, lock: Lock | None = None) -> None:
        proof = self.require_proof()
        self.manifests.confirm()
        self.manifests.let_go()
        lock_last = sorted(self.objects.sizes(), key=lambda name: name.startswith(VERSIONS))
        self.objects.remove(lock_last, proof)
        self.manifests.refresh()
        self._header = None

    def read(self, name: str) -> bytes | None:
        return self.objects.get(name)

    def write(self, name: str, content: bytes) -> None:
        self.manifests.confirm()
        self.objects.put(name, content)

    def create(self, name: str, content: bytes) -> bool:
        return self.objects.create(name, content)

    def names(self, folder: str = "") -> list[str]:
        return [name for name in self.objects.names(folder) if not PROBE.fullmatch(name)]

    def remove(self, name: str, proof: Proof) -> None:
        self.objects.remove([name], proof)

    @contextmanager
    def local_file(self, name: str) -> Iterator[Path]:
        with tempfile.TemporaryDirectory() as local:
            Path(local, name).write_bytes(self.read(name) or b"")
            try:
                yield Path(local, name)
            except ZorayError as error:
                error.what = error.what.replace(local, self.address)
                error.where = error.where and error.where.replace(local, self.address)
                raise

    def local_folder(self) -> Path:
        return cache_root() / "trackers" / f"{self.address.rpartition('/')[2]}-{secrets.token_hex(4)}"

    def upload(self, folder: Path, pattern: str) -> None:
        for file in folder.glob(pattern):
            self.write(str(file.relative_to(folder)), file.read_bytes())

    def append(self, name: str, lines: str) -> None:
        valid = lines.encode(errors="backslashreplace").decode()

        def appended(manifest: Manifest) -> Manifest:
            text = manifest.text(name)
            return manifest.with_text(name, replace(text, tail=text.tail + valid))

        self.manifests.change(appended)

    def size(self, name: str) -> int:
        return self.manifests.current().text(name).size

    def lines(self, name: str, start: int = 0) -> Iterator[bytes]:
        return self.manifests.current().text(name).lines(self.objects, start)

    def forget(self, name: str, after: int) -> None:
        def shortened(manifest: Manifest) -> Manifest:
            return manifest.with_text(name, manifest.text(name).until(self.objects, after))

        current = self.manifests.current()
        if shortened(current).text(name) != current.text(name):
            self.manifests.update(shortened)

    def log_handler(self) -> logging.Handler:
        return _LogHandler(self)

    def read_state(self) -> dict[str, Any]:
        return dict(self.manifests.current().state)

    def write_state(self, state: Mapping[str, Any]) -> None:
        copy = dict(state)
        self.manifests.change(lambda manifest: replace(manifest, state=copy))

    def flush(self) -> None:
        self.manifests.flush()

    def has_ledger(self) -> bool:
        self._header = self._header or self.read(HEADER)
        return self._header is not None

    def create_ledger(self, header: Mapping[str, Any]) -> BucketLedger:
        self.manifests.confirm()
        if self.has_ledger() or not self.create(HEADER, encode_header(header)):
            raise LedgerError(
                "there is a ledger already", where=self.address, advice="resume that run, or name another"
            )
        return self.open_ledger(writable=True)

    def open_ledger(self, *, writable: bool = False, repair: bool = False, quick: bool = False) -> BucketLedger:
        if not self.has_ledger():
            raise LedgerError("the ledger has no header", where=self.locate(HEADER), advice="restore it from a copy")
        if repair:
            self._header = self.read(HEADER)  # it changes when the run is first compacted
        assert self._header is not None
        confirm = self.manifests.confirm
        return BucketLedger(self.objects, self._header, confirm, writable=writable, repair=repair, quick=quick)

    def head_column(self, ledger: Ledger, step: int) -> dict[str, str]:
        return {"head": ledger.hash_before(step).hex()}

    def lock(self) -> Lock:
        return BucketLock(self.objects, self.manifests, self._lapse)

    def owner(self) -> Owner | None:
        manifest = self.manifests.current()
        owner = living_owner(self.address, manifest, self._lapse)
        if owner is None and manifest.owner not in (None, self._gone_owner):
            # The cached version may be older than the owner's last, which says how the run ended.
            self.manifests.refresh()
            self._gone_owner = manifest.owner
            return self.owner()
        return owner

    def shorten_lapse(self, seconds: float) -> None:
        self._lapse = seconds

    def shows(self, term: Term) -> bool:
        # A standby is asked often, and reads only once.
        owner = self.manifests.stored.owner or self.manifests.current().owner or {}
        return owner.get("job") == term.job

    def begin_writing(self, term: Term) -> None:
        self.objects.persists = True
        self.manifests.refresh()
        hold(self.manifests, term)

    def end_writing(self, lock: Lock) -> None:
        with suppress(LedgerError):  # the run has been taken over, or an outage has ended it
            self.flush()
        lock.release()
        self.manifests.let_go()

    async def off_loop[R](self, function: Callable[..., R], *arguments: Any) -> R:
        return await asyncio.get_running_loop().run_in_executor(_threads, function, *arguments)

    def trouble(self) -> str | None:
        return self.objects.trouble and f"waiting for the bucket: {self.objects.trouble}"

    def mailboxes(self) -> Mailboxes:
        return BucketMailboxes(self.address)

    def version(self) -> int:
        return self.manifests.stored.version

    def changes_since(self, version: int) -> Manifest | None:
        manifest = self.manifests.stored
        return manifest if manifest.version > version else None

    def adopt(self, changes: object) -> None:
        if isinstance(changes, Manifest):
            self.manifests.adopt(changes)

    def note_status(self, status: Callable[[], Any]) -> None:
        current = status()  # the thread that writes must not ask the coordinator
        self.manifests.before_write = lambda old: replace(old, status=strict_json.dumps_exactly(asdict(current)))

    async def relay(self, status: Callable[[], Any], carry_out: Callable[[Request], None]) -> None:
        # This costs no request to the bucket: all travels in manifests that are written anyway.
        while self.manifests.is_held:
            for request in self.manifests.current().requests:
                self.manifests.change(partial(_without, request))
                carry_out(request)
            self.note_status(status)
            await asyncio.sleep(_RELAY_INTERVAL)

    def ask(self, request: Request, timeout: float) -> bytes:
        status = self.manifests.current().status
        if status is None or not self.in_progress():
            raise NoReply("it is just starting", retry=True)
        if request["path"] != "/status":
            unique = {**request, "token": secrets.token_hex(4)}
            self.manifests.update(lambda manifest: replace(manifest, requests=(*manifest.requests, unique)))
        return status.encode()


def _without(request: Request, manifest: Manifest) -> Manifest:
    return replace(manifest, requests=tuple(other for other in manifest.requests if other != request))


class _LogHandler(logging.Handler):
    def __init__(self, store: BucketStore) -> None:
        super().__init__()
        self._store = store

    def emit(self, record: logging.LogRecord) -> None:
        self._store.append(LOG, f"{self.format(record)}\n")
