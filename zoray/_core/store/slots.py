"""A sequence of numbered objects, each created only if it is absent. None is ever deleted: that would reopen its slot.

Slots are in folders of `BLOCK`, so two listings find the last one. Readers of small slots get a whole block with one
request, from its pack.
"""

from __future__ import annotations

import struct
import threading
import zlib
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby

from zoray._core.store.objects import Objects, in_parallel
from zoray.errors import LedgerError

BLOCK = 250

PACKED_SIZE = 32 << 10
"""Bytes of the largest slot in a pack. For larger ones, packs would double the space and save little time."""

_SLOTS = "ledger/slots"
_FRAME = struct.Struct("<II")
"""Length and CRC-32 of a slot's content, which follows."""

_CACHED_BYTES = 32 << 20
_CACHED_SLOTS = 2000


class Slots:
    """Reads and writes the slots of a ledger, and remembers the latest ones. Threads may read while one writes.

    Attributes:
        end: First slot that is not known to be filled.
    """

    def __init__(self, objects: Objects) -> None:
        self.end = 0
        self._objects = objects
        self._cache: OrderedDict[int, bytes] = OrderedDict()
        self._cached_bytes = 0
        self._guard = threading.Lock()
        self._without_pack: set[int] = set()
        self._packing: threading.Thread | None = None

    def locate(self, slot: int) -> str:
        return f"{self._objects.address}/{_name(slot)}"

    def find_end(self) -> None:
        for block in reversed(self._objects.numbers(_SLOTS)):
            if slots := self._objects.numbers(f"{_SLOTS}/{block:012d}"):
                self.end = slots[-1] + 1
                return

    def append(self, content: bytes, packed: bool) -> bool:
        """Fill the slot `end`, and return False if another writer has. With `packed`, a full block gets its pack."""
        if not self._objects.create(_name(self.end), _framed(content)):
            return False
        self._remember({self.end: content})
        self.end += 1
        if packed and self.end % BLOCK == 0:
            self._packing = threading.Thread(target=self._try_to_pack, args=(self.end - BLOCK,), daemon=True)
            self._packing.start()
        return True

    def fill(self, contents: list[bytes]) -> None:
        """Fill the next slots of one block at once, in a copy that nobody else uses yet."""
        slots = dict(enumerate(contents, self.end))
        self._remember(slots)
        self.end += len(contents)
        if len(contents) == BLOCK and max(map(len, contents)) <= PACKED_SIZE:
            self._objects.put(_pack_name(self.end - BLOCK), b"".join(map(_framed, contents)))
            slots = {self.end - 1: contents[-1]}  # for `find_end`. No writer of this copy can aim at the others
        in_parallel(lambda slot: self._objects.put(_name(slot), _framed(slots[slot])), slots)

    def read(self, slots: list[int]) -> list[bytes | None]:
        """Return the contents of some slots in ascending order, with None for one that is missing or damaged."""
        with self._guard:
            known = {slot: self._cache[slot] for slot in slots if slot in self._cache}
        for first, in_block in groupby([slot for slot in slots if slot not in known], _block):
            fetched = self._read_pack(first)
            missing = [slot for slot in in_block if slot not in fetched]
            for slot, stored in zip(missing, in_parallel(self._objects.get, map(_name, missing)), strict=True):
                fetched.update(zip([slot], _frames(stored), strict=False))
            self._remember(fetched)
            known |= fetched
        return [known.get(slot) for slot in slots]

    def close(self) -> None:
        if self._packing is not None:
            self._packing.join()

    def _read_pack(self, first: int) -> dict[int, bytes]:
        if first + BLOCK > self.end or first in self._without_pack:
            return {}
        contents = dict(enumerate(_frames(self._objects.get(_pack_name(first))), first))
        if not contents:
            self._without_pack.add(first)
        return contents

    def _try_to_pack(self, first: int) -> None:
        with suppress(LedgerError):  # readers do without it
            contents = [content for content in self.read(list(range(first, first + BLOCK))) if content]
            if len(contents) == BLOCK:
                self._objects.put(_pack_name(first), b"".join(map(_framed, contents)))
                self._without_pack.discard(first)

    def _remember(self, contents: dict[int, bytes]) -> None:
        with self._guard:
            for slot, content in contents.items():
                self._cached_bytes += len(content) - len(self._cache.pop(slot, b""))
                self._cache[slot] = content
            # The last two stay whatever their size: each replica is sent them.
            while len(self._cache) > (2 if self._cached_bytes > _CACHED_BYTES else _CACHED_SLOTS):
                self._cached_bytes -= len(self._cache.popitem(last=False)[1])


def _block(slot: int) -> int:
    return slot - slot % BLOCK


def _name(slot: int) -> str:
    return f"{_SLOTS}/{_block(slot):012d}/{slot:012d}"


def _pack_name(first: int) -> str:
    return f"ledger/packs/{first:012d}"


def _framed(content: bytes) -> bytes:
    return _FRAME.pack(len(content), zlib.crc32(content)) + content


def _frames(stored: bytes | None) -> Iterator[bytes]:
    """Yield the contents in an object, up to the first damaged one."""
    end = 0
    while stored and end + _FRAME.size <= len(stored):
        length, checksum = _FRAME.unpack_from(stored, end)
        end += _FRAME.size + length
        content = stored[end - length : end]
        if not content or zlib.crc32(content) != checksum:
            return
        yield content
