"""A text that grows, on a store that cannot append: its old lines are in chunks, and its newest in the manifest."""

from __future__ import annotations

import gzip
import io
import json
import secrets
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from zoray._core.store.objects import Objects
from zoray.errors import LedgerError

CHUNKS = "chunks"

TAIL_SIZE = 32 << 10
"""Length at which a tail moves into a chunk."""

CHUNK_SIZE = 4 << 20
"""Bytes of a full chunk. Until it is full, the last chunk is replaced by longer ones."""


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
            last = _read(objects, self.chunks[-1])  # first, because a run in progress will soon replace it
        for chunk in self.chunks:
            if start < chunk.size:
                yield from io.BytesIO((last if chunk is self.chunks[-1] else _read(objects, chunk))[start:])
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
            content = _read(objects, short) + content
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


@lru_cache(maxsize=2)
def _read(objects: Objects, chunk: Chunk) -> bytes:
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
