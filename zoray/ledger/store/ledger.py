"""A ledger in a bucket: the header and the records of `commits.bin`, each in an object of its own.

The objects are numbered slots, each created only if it is absent. Slots are in folders of `BLOCK`, so short listings
find the last one. One request reads a block of small slots, from its pack.

A slot holds a commit or a marker. A writer begins with a marker, which takes the slot that its predecessor would write
next: that one can never commit again. A cut is a marker too. Each marker says which slots hold the steps that count.

Deleting a slot reopens it. But a replaced writer can only aim at the slot behind its last one, where its successor's
marker is. So compacting deletes the slots of old commits, and never these *fences*. A writer that has yet to write its
marker may aim at any slot. The last slot is never deleted, so that marker counts only if no slot is behind it.
"""

from __future__ import annotations

import json
import secrets
import struct
import threading
import zlib
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import groupby
from typing import Any, NamedTuple

from zoray.errors import LedgerError
from zoray.ledger.commits import HASH_SIZE, Commit, check_hash
from zoray.ledger.floor import FOLDER, Floor
from zoray.ledger.framing import COMPACTED_MAGIC, decode_header
from zoray.ledger.log import READ_CHUNK, Ledger
from zoray.ledger.store.base import StorageError
from zoray.ledger.store.lock import taken_over
from zoray.ledger.store.objects import Objects, in_parallel
from zoray.system.deleting import Proof

HEADER = "ledger/header"

BLOCK = 250
"""Slots in a folder, and in a pack."""

PACKED_SIZE = 32 << 10
"""Bytes of the largest slot in a pack. For larger ones, packs would double the space and save little time."""

_SLOTS = "ledger/slots"
_PACKS = "ledger/packs"
_FRAME = struct.Struct("<II")
"""Length and CRC-32 of a slot's content, which follows."""

_CACHED_BYTES = 32 << 20
_CACHED_SLOTS = 2000

_PREFIX = struct.Struct("<QI")
"""Start of a slot: the latest marker's slot, which may be this one, and the length of the longest commit so far."""

_REPAIR = "restore the object from a copy, or keep the commits before with `zoray resume RUN --repair`"


class _Span(NamedTuple):
    """From `step` on, and up to the next span, commits are in consecutive slots from `slot` on."""

    step: int
    slot: int


class BucketLedger(Ledger):
    """A `Ledger` whose `path` is a URI. Opened quickly, it checks each record when that is read.

    Args:
        header: Content of the object `HEADER`.
        confirm: Function that raises unless this process has the run.
    """

    def __init__(
        self, objects: Objects, header: bytes, confirm: Callable[[], None], *, writable: bool, repair: bool, quick: bool
    ) -> None:
        self.path = f"{objects.address}/ledger"  # type: ignore[assignment]
        self.floor_folder = f"{objects.address}/{FOLDER}"
        self.stored_header = header.removeprefix(COMPACTED_MAGIC)
        self.header, self.genesis = decode_header(self.stored_header, f"{objects.address}/{HEADER}")
        self._objects = objects
        self._slots = _Slots(objects)
        self._marker = 0
        self._longest = 1
        self._writable = writable or repair
        self._unanswered: bytes | None = None
        while True:
            self._find_end(repair)
            if repair or not quick:
                self._check_records(repair)
            self._require_floor()
            if self.warnings and self.floor is None and header != self.stored_header:
                advice = "restore the run from a copy"
                raise LedgerError("the marker with the floor is damaged", where=str(self.path), advice=advice)
            self.head = self.hash_before(self.next_step)
            if not self._writable:
                return
            # In this order: whoever takes the run from now on fills the next slot first, or one behind it.
            confirm()
            # Another writer, even one that has lost the lock, may have filled that slot and deleted it since.
            if self._mark(self.next_step) and self._slots.listed_end() == self._slots.end:
                return

    @property
    def next_step(self) -> int:
        return self._next_step

    def append(self, commit: Commit) -> None:
        if (commit.step, commit.previous) != (self.next_step, self.head):
            raise LedgerError(f"the commit of step {commit.step} does not follow the ledger", where=str(self.path))
        if not self._write(self._slot_of(commit)):
            raise taken_over()
        self.head = commit.hash
        self._next_step += 1

    def fill_from(self, source: Ledger) -> None:
        if source.floor:
            self._mark_floor(source.floor, source.first_step)
        contents = []
        for commit in source.commits(source.first_step):
            contents.append(self._slot_of(commit))
            if (self._slots.end + len(contents)) % BLOCK == 0 or len(contents) * self._longest > READ_CHUNK:
                self._slots.fill(contents)
                contents = []
        self._slots.fill(contents)
        self.head = source.head
        self._next_step = source.next_step

    def cut(self, step: int) -> None:
        self._require_above_floor(step)
        head = self.hash_before(step)
        if not self._mark(step):
            raise taken_over()
        self.head = head

    def drop(self, floor: Floor, confirm: Callable[[], None] = lambda: None) -> None:
        self._require_fit(floor)
        confirm()
        self._mark_floor(floor, self.next_step)

    def sweep(self) -> None:
        if self.floor:
            first = self._slot(self.first_step)  # before the fences are read: the floor may rise meanwhile
            self._slots.remove_before(first, self._fences())

    def bytes_before(self, step: int) -> int:
        end = self._slot(step)
        slots = (size for name, size in self._objects.sizes(_SLOTS).items() if name < _name(end))
        packs = (size for name, size in self._objects.sizes(_PACKS).items() if name < _pack_name(_block(end)))
        return sum(slots) + sum(packs)

    def end_of_chunk(self, start: int) -> int:
        self._require_steps(start, start + 1)
        count = min(2 * BLOCK, READ_CHUNK // self._longest)
        return min(self.next_step, start + max(1, count))

    def records(self, start: int, stop: int) -> bytes:
        return b"".join(self._records(start, stop))

    def hash_before(self, step: int) -> bytes:
        if step and self.floor and step == self.first_step:
            return self.floor.previous
        if self.floor and step == self.floor.step:
            return self.floor.head
        return self.records(step - 1, step)[-HASH_SIZE:] if step else self.genesis

    def close(self) -> None:
        self._slots.close()

    def _read_appended(self, step: int) -> None:
        """Read the slot that the commit before `step` is in, unless a marker has come between. It takes one request."""
        last = self._slot(step - 1)
        self._slots.end = max(self._slots.end, last + 1)
        if self._read_end(last) is None:
            self.head = self.hash_before(self.next_step)

    def _find_end(self, repair: bool) -> None:
        self.warnings = []
        self._spans: list[_Span] = []
        self._next_step = 0
        self.floor = None
        self._slots.end = self._slots.listed_end()
        for last in reversed(range(self._slots.end)):
            damaged = self._read_end(last)
            if damaged is None:
                return
            if not repair:
                raise LedgerError("a record is missing or damaged", where=self._slots.locate(damaged), advice=_REPAIR)
            self.warnings = [f"{self._slots.locate(damaged)} is damaged: only the commits before it are kept"]

    def _read_end(self, last: int) -> int | None:
        """Take a slot as the last one. If it or its marker is damaged, return which."""
        (content,) = self._slots.read([last])
        if content is None:
            return last
        prefix: tuple[int, int] = _PREFIX.unpack_from(content)
        self._marker, self._longest = prefix
        (marker,) = self._slots.read([self._marker])
        if marker is None:
            return self._marker
        stored = json.loads(marker[_PREFIX.size :])
        self._spans = [_Span(*span) for span in stored["spans"]]
        self.floor = Floor.from_json(stored["floor"], self._slots.locate(self._marker)) if "floor" in stored else None
        self._next_step = self._spans[-1].step + last - self._marker
        return None

    def _check_records(self, repair: bool) -> None:
        checked = self.first_step
        head = self.hash_before(checked)
        try:
            for record in self._records(checked, self.next_step):
                head = check_hash(record, head)
                checked += 1
        except StorageError:
            raise  # an outage is no damage
        except LedgerError as error:
            if not repair:
                raise self._damage(error.what, checked) from error
            self.warnings = [f"{error.what}: only the commits before it are kept; no object is deleted"]
            self._next_step = checked

    def _mark_floor(self, floor: Floor, step: int) -> None:
        # Earlier releases now refuse the header. They would take the dropped commits for damage, and repair it.
        self._objects.put(HEADER, COMPACTED_MAGIC + self.stored_header)
        if not self._mark(step, floor):
            raise taken_over()

    def _fences(self) -> set[int]:
        """Return the slots of all markers but those that have raised the floor, which name the fences before them."""
        fences: set[int] = set()
        slot = self._marker
        while slot >= 0:
            (content,) = self._slots.read([slot])
            marker = _PREFIX.unpack_from(content)[0] if content else slot  # a damaged slot may have been one
            if marker < slot:
                slot = marker
                continue
            if content and "fences" in (stored := json.loads(content[_PREFIX.size :])):
                return fences | set(stored["fences"])
            fences.add(slot)
            slot -= 1
        return fences

    def _mark(self, step: int, new_floor: Floor | None = None) -> bool:
        """Write a marker after which `step` comes next, and return False if another writer has taken its slot."""
        slot = self._slots.end
        spans = [*(span for span in self._spans if span.step < step), _Span(step, slot + 1)]
        more: dict[str, Any] = {"fences": sorted(self._fences())} if new_floor else {}
        if floor := new_floor or self.floor:
            more["floor"] = floor.as_json()
            spans = spans[bisect_right(spans, floor.first, key=lambda span: span.step) - 1 :]
        marker = json.dumps({"spans": spans, "token": secrets.token_hex(8), **more}).encode()
        if not self._write(_PREFIX.pack(slot, self._longest) + marker):
            return False
        self.floor = floor
        self._next_step = step
        self._spans = spans
        self._marker = slot
        return True

    def _slot_of(self, commit: Commit) -> bytes:
        record = commit.encode()
        self._longest = max(self._longest, len(record))
        return _PREFIX.pack(self._marker, self._longest) + record

    def _write(self, content: bytes) -> bool:
        if not self._writable:
            raise LedgerError("the ledger is open for reading only", where=str(self.path))
        if self._unanswered not in (None, content):  # if it has arrived, no fence will be in its slot
            what = "the bucket has not replied to the last write, which may have arrived"
            raise LedgerError(what, where=str(self.path), advice="resume once the bucket works")
        self._unanswered = content
        is_written = self._slots.append(content, packed=self._longest <= PACKED_SIZE)
        self._unanswered = None
        return is_written

    def _slot(self, step: int) -> int:
        spans = self._spans
        span = spans[bisect_right(spans, step, key=lambda span: span.step) - 1]
        return span.slot + step - span.step

    def _records(self, start: int, stop: int) -> Iterator[bytes]:
        self._require_steps(start, stop)
        while start < stop:
            steps = range(start, min(stop, self.end_of_chunk(start)))
            for step, content in zip(steps, self._slots.read([*map(self._slot, steps)]), strict=True):
                if content is None:
                    raise self._damage(f"the record of step {step} is missing or damaged", step)
                yield content[_PREFIX.size :]
            start = steps.stop

    def _damage(self, what: str, step: int) -> LedgerError:
        advice = self._repair_advice(step, _REPAIR)
        if not self._writable:
            advice = f"if the run was compacted meanwhile, try again; otherwise {advice}"
        return LedgerError(what, where=self._slots.locate(self._slot(step)), advice=advice)


class _Slots:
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

    def listed_end(self) -> int:
        """Return the slot behind the last one in the bucket."""
        blocks = self._objects.numbers(_SLOTS)
        while True:
            listings = (self._objects.numbers(f"{_SLOTS}/{block:012d}") for block in reversed(blocks))
            end = next((slots[-1] + 1 for slots in listings if slots), 0)
            last = blocks[-1:]
            blocks = self._objects.numbers(_SLOTS)
            if blocks[-1:] == last:  # otherwise that block may be compacted by now, and end with an old fence
                return end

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
            slots = {self.end - 1: contents[-1]}  # for `listed_end`. No writer of this copy can aim at the others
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

    def remove_before(self, end: int, fences: set[int]) -> None:
        """Delete the slots before `end` that are no fences, and the packs that have no later one."""
        proof = Proof.of_job(self._objects.address)
        for block in self._objects.numbers(_SLOTS):
            if block < end:
                slots = self._objects.numbers(f"{_SLOTS}/{block:012d}")
                self._objects.remove([_name(slot) for slot in slots if slot < end and slot not in fences], proof)
        packs = [_pack_name(first) for first in self._objects.numbers(_PACKS) if first < _block(end)]
        self._objects.remove(packs, proof)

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
    return f"{_PACKS}/{first:012d}"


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
