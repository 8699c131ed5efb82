"""The manifest of a run in a bucket: all that changes while it goes on, except the ledger, in one object.

So one request renews the lock, and adds to the tables and the log. A change creates the next version, `manifest/N`, if
that is absent. A writer that loses reads the winner's version, and applies its change to that. This is also how it
learns that it has been replaced. Old versions are deleted, so the ledger has a fence of its own.

A bucket cannot append, so the newest lines of a text are in the manifest, and its old ones in chunks.
"""

from __future__ import annotations

import gzip
import io
import json
import math
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from zoray.errors import LedgerError
from zoray.ledger.store.lock import Owner, taken_over
from zoray.ledger.store.objects import Objects
from zoray.system.deleting import Proof

if TYPE_CHECKING:
    from pydantic import TypeAdapter

VERSIONS = "manifest"
CHUNKS = "chunks"

TAIL_SIZE = 32 << 10
"""Length at which a tail moves into a chunk."""

CHUNK_SIZE = 4 << 20
"""Bytes of a full chunk. Until it is full, the last chunk is replaced by longer ones."""

READ_INTERVAL = 2.0
"""Seconds for which a reader keeps a version."""

WRITE_INTERVAL = 1.0
"""Seconds between two versions that nobody waits for."""

KEPT_VERSIONS = 50
KEPT_SECONDS = 60.0
"""Further versions, and seconds, after which an object that is no longer needed is deleted."""

_GATHER_SECONDS = 0.05
"""Seconds for which a change waits for the others of its step."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """An object with whole lines, which never changes.

    Attributes:
        name: Name of the object, which begins with the version of the manifest that it was made for.
        size: Bytes before compression.
        last_step: Highest step of a table's rows, or -1 in the log.
    """

    name: str
    size: int
    last_step: int


@dataclass(frozen=True, slots=True)
class Text:
    """The log or a table."""

    chunks: tuple[Chunk, ...] = ()
    tail: str = ""

    @property
    def size(self) -> int:
        return sum(chunk.size for chunk in self.chunks) + len(self.tail.encode())

    def lines(self, objects: Objects, start: int) -> Iterator[bytes]:
        """Yield the lines from a byte on."""
        if start < sum(chunk.size for chunk in self.chunks):
            last = _read_chunk(objects, self.chunks[-1])  # first, because a run in progress will soon replace it
        for chunk in self.chunks:
            if start < chunk.size:
                yield from io.BytesIO((last if chunk is self.chunks[-1] else _read_chunk(objects, chunk))[start:])
            start = max(0, start - chunk.size)
        yield from io.BytesIO(self.tail.encode()[start:])

    def sealed(self, objects: Objects, version: int) -> Text:
        """Return the same text, after a long tail has been written into a chunk."""
        if len(self.tail) < TAIL_SIZE:
            return self
        chunks = list(self.chunks)
        content = self.tail.encode()
        last_step = max(map(_step, io.BytesIO(content)))
        if chunks and chunks[-1].size < CHUNK_SIZE:
            short = chunks.pop()
            content = _read_chunk(objects, short) + content
            last_step = max(last_step, short.last_step)
        chunk = Chunk(f"{version:012d}-{secrets.token_hex(4)}.gz", len(content), last_step)
        objects.put(f"{CHUNKS}/{chunk.name}", gzip.compress(content, 1))
        return Text((*chunks, chunk))

    def until(self, objects: Objects, step: int) -> Text:
        """Return the table without the rows of later steps."""
        first_changed = next((index for index, chunk in enumerate(self.chunks) if chunk.last_step > step), None)
        kept = Text(self.chunks[:first_changed])
        rows = (line for line in self.lines(objects, kept.size) if _step(line) <= step)
        return Text(kept.chunks, b"".join(rows).decode())


@dataclass(frozen=True, slots=True)
class Manifest:
    """One version.

    Attributes:
        token: Random text, so that the versions of two writers differ.
        written: Unix time, by the writer's clock.
        owner: Claim of the lock, or None if the run is free.
        state: What a folder has in state.json.
        status: What the coordinator serves as `/status`.
        requests: Requests of `zoray scale` and `stop` that the coordinator has not carried out.
        texts: The log and the tables, under their names in a folder.
    """

    version: int = 0
    token: str = ""
    written: float = 0.0
    owner: Owner | None = None
    state: dict[str, Any] = field(default_factory=dict)
    status: str | None = None
    requests: tuple[dict[str, Any], ...] = ()
    texts: dict[str, Text] = field(default_factory=dict)

    def text(self, name: str) -> Text:
        return self.texts.get(name, Text())

    def with_text(self, name: str, text: Text) -> Manifest:
        return replace(self, texts={**self.texts, name: text})


Change = Callable[[Manifest], Manifest]


class Manifests:
    """Reads and writes the versions. From `hold` to `let_go` a thread writes, and `current` and `change` never wait.

    Attributes:
        stored: Newest version that this process has seen.
        before_write: Change that is applied to each version that this process writes.
    """

    def __init__(self, objects: Objects) -> None:
        self.stored = Manifest()
        self.before_write: Change = lambda manifest: manifest
        self._objects = objects
        self._pending: list[Change] = []
        self._current = self.stored
        self._seen_at = -math.inf
        self._claim: Owner | None = None
        self._on_loss: Callable[[], None] = lambda: None
        self._writer: threading.Thread | None = None
        self._changed = threading.Condition()  # guards the values above, and is never held during a request
        self._writing = threading.RLock()
        self._sweeper = _Sweeper(objects)

    @property
    def is_held(self) -> bool:
        return self._writer is not None

    def current(self) -> Manifest:
        """Return the manifest, with this process's changes that are not written yet."""
        if self._writer is None and time.monotonic() - self._seen_at > READ_INTERVAL:
            self.refresh()
        return self._current

    def refresh(self) -> None:
        """Read the newest version."""
        with self._writing:
            asked = time.monotonic()
            newest = max(self._objects.numbers(VERSIONS), default=0)
            self._see(self._read(newest) if newest else Manifest(), asked)

    def adopt(self, manifest: Manifest) -> None:
        """Take a version that another process has just written, which saves reading it."""
        if self._writing.acquire(blocking=False):
            if manifest.version > self.stored.version:
                self._see(manifest, time.monotonic())
            self._writing.release()

    def change(self, change: Change) -> None:
        """Make a change: soon if this process has held the run, and otherwise now. A replaced writer's is dropped."""
        if self._claim is None:
            self.update(change)
        elif self._writer is not None:
            with self._changed:
                self._pending.append(change)
                self._current = change(self._current)
                self._changed.notify_all()

    def flush(self) -> None:
        """Write the pending changes."""
        with self._writing:
            if self._pending:
                self.update(lambda manifest: manifest)

    def update(self, change: Change) -> None:
        """Write the pending changes and this one now. It may be called more than once, and may raise to refuse.

        Raises:
            LedgerError: This process has held the run, and another has it now.
        """
        with self._writing:
            if time.monotonic() - self._seen_at > KEPT_SECONDS / 2:  # the next version may have come and gone
                self.refresh()
            while not self._try(change):
                self.refresh()

    def hold(self, claim: Owner, heartbeat: float, on_loss: Callable[[], None]) -> None:
        """Write in the background from now on, at least every `heartbeat` seconds, while `claim` is the owner."""
        with self._changed:
            self._claim = claim
            self._on_loss = on_loss
            self._objects.persists = True
            self._writer = threading.Thread(target=self._keep_writing, args=(heartbeat,), daemon=True, name="manifest")
            self._writer.start()

    def let_go(self) -> None:
        """Become a reader again. Pending changes are dropped."""
        with self._writing:
            self._stop_writing()
            self._claim = None

    def confirm(self) -> None:
        """Ask the store whether this process still has the run, and raise `LedgerError` if not."""
        if self._claim is not None:
            self.refresh()
            self._require_claim()

    def _require_claim(self) -> None:
        if self._claim not in (None, self.stored.owner):
            self._stop_writing()
            self._on_loss()
            raise taken_over()

    def _stop_writing(self) -> None:
        with self._changed:
            self._writer = None
            self._objects.persists = False
            self._pending = []
            self._current = self.stored
            self._changed.notify_all()

    def _try(self, change: Change) -> bool:
        self._require_claim()
        asked = time.monotonic()
        pending = list(self._pending)
        new = _applied(self.stored, [*pending, self.before_write, change])
        version = self.stored.version + 1
        texts = {name: text.sealed(self._objects, version) for name, text in new.texts.items()}
        is_owners = self._claim is not None or new.owner != self.stored.owner
        written = time.time() if is_owners else new.written  # a request is no sign of the owner's life
        new = replace(new, version=version, token=secrets.token_hex(8), written=written, texts=texts)
        if not self._objects.create(_name(version), gzip.compress(_json().dump_json(new), 1)):
            return False
        with self._changed:
            del self._pending[: len(pending)]
            self._see(new, asked)
            if self._claim is not None:
                self._claim = new.owner
        return True

    def _see(self, manifest: Manifest, at: float) -> None:
        with self._changed:
            self.stored = manifest
            self._seen_at = at
            self._current = _applied(manifest, self._pending)

    def _read(self, version: int) -> Manifest:
        try:
            return _json().validate_json(gzip.decompress(self._objects.get(_name(version)) or b""))
        except (OSError, EOFError, ValueError, zlib.error) as error:
            where = f"{self._objects.address}/{_name(version)}"
            advice = "delete that object: the version before it then counts, and no commit is lost"
            raise LedgerError("The run's manifest is damaged.", where=where, advice=advice) from error

    def _keep_writing(self, heartbeat: float) -> None:
        me = threading.current_thread()

        def is_due() -> bool:
            return self._writer is me and (bool(self._pending) or time.monotonic() - self._seen_at >= heartbeat)

        while self._writer is me:
            with self._changed:
                if not self._changed.wait_for(is_due, WRITE_INTERVAL):
                    continue
            time.sleep(_GATHER_SECONDS)
            # After an outage the changes are still pending. If it lasts, the ledger fails and ends the run.
            with self._writing, suppress(LedgerError):
                if is_due():
                    self.update(lambda manifest: manifest)
                    self._sweeper.sweep(self.stored)
            time.sleep(WRITE_INTERVAL)


class _Sweeper:
    """Deletes old versions and replaced chunks, one round after it has found them: a reader may still need them."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._unused: list[str] = []
        self._version = 0
        self._at = -math.inf

    def sweep(self, newest: Manifest) -> None:
        if newest.version - self._version < KEPT_VERSIONS or time.monotonic() - self._at < KEPT_SECONDS:
            return
        versions = self._objects.numbers(VERSIONS)
        if versions[-1:] != [newest.version]:
            return
        self._objects.remove(self._unused, Proof.of_job(self._objects.address))
        used = {chunk.name for text in newest.texts.values() for chunk in text.chunks}
        chunks = [name for name in self._objects.names(CHUNKS) if name not in used and name < f"{newest.version:012d}"]
        unused = {*map(_name, versions[:-1]), *(f"{CHUNKS}/{name}" for name in chunks)}
        self._unused = sorted(unused.difference(self._unused))
        self._version = newest.version
        self._at = time.monotonic()


@cache
def _json() -> TypeAdapter[Manifest]:
    from pydantic import TypeAdapter  # late: runs in folders do without it

    return TypeAdapter(Manifest)


def _name(version: int) -> str:
    return f"{VERSIONS}/{version:012d}"


def _applied(manifest: Manifest, changes: Iterable[Change]) -> Manifest:
    for change in changes:
        manifest = change(manifest)
    return manifest


@lru_cache(maxsize=2)
def _read_chunk(objects: Objects, chunk: Chunk) -> bytes:
    stored = objects.get(f"{CHUNKS}/{chunk.name}")
    with suppress(OSError, EOFError, zlib.error):
        if stored:
            return gzip.decompress(stored)
    where = f"{objects.address}/{CHUNKS}/{chunk.name}"
    raise LedgerError("A part of the run's tables or log is missing or damaged.", where=where, advice="restore it")


def _step(line: bytes) -> int:
    with suppress(ValueError, KeyError, TypeError):
        return int(json.loads(line)["step"])
    return -1
