"""The format of tokenized examples: parts of about 1 MiB, and an index in JSON. Both may come from a stranger.

A part has only int32, little-endian. For each column in turn, these are the offsets of its examples, with a last one
for their end, and then their values. Its name is its SHA-256.
"""

from __future__ import annotations

import hashlib
import json
import os
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from pydantic import BaseModel, ConfigDict, Field

from zoray.data.parts.with_run import MAX_BYTES
from zoray.data.prompting import VARIABLES, VariableCounts
from zoray.data.tokens import Example, sized_chunks
from zoray.system.deleting import draft_in
from zoray.system.progress import with_progress

INTEGER = np.dtype("<i4")

_PART_INTEGERS = 1 << 18
"""Size at which a part ends. The examples of a step are in as many parts, so these are small."""

Integers = npt.NDArray[np.int32]
_Count = Annotated[int, Field(ge=0, lt=MAX_BYTES)]
_Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]

_Present = dict[tuple[int, int], npt.NDArray[np.intp]]
"""For the numbers of a part and of a column, the examples that have the column, unless all do."""


class Part(BaseModel):
    """A part's SHA-256 (hex), the number of its examples, and the number of its values in each column."""

    model_config = ConfigDict(strict=True, frozen=True)

    name: _Digest
    examples: _Count
    values: list[_Count]

    @property
    def size(self) -> int:
        """Return its size in bytes."""
        return INTEGER.itemsize * self.offsets_at(len(self.values))

    def offsets_at(self, column: int) -> int:
        """Return the number of integers before the offsets of a column."""
        return column * (self.examples + 1) + sum(self.values[:column])

    def values_at(self, column: int) -> int:
        """Return the number of integers before the values of a column."""
        return self.offsets_at(column) + self.examples + 1


class Index(BaseModel):
    """All that a run must know of its examples without reading them.

    Attributes:
        digest: SHA-256 (hex) of all examples, which does not depend on how they are divided into parts.
        warnings: What was noticed while they were made.
        variables: Usual variables of the chat template, or None if no example is a chat.
        tokens: The different values in the column `tokens`.
        cut: Sum of the column `cut`.
    """

    model_config = ConfigDict(strict=True, frozen=True)

    digest: _Digest
    warnings: list[str]
    variables: dict[str, Any] | None
    columns: list[str]
    tokens: list[Annotated[int, Field(ge=-(2**31), lt=2**31)]]
    cut: int
    parts: list[Part]

    @staticmethod
    def parse(content: bytes | None) -> Index | None:
        """Return the index in a file's content, or None if that is missing or malformed."""
        with suppress(ValueError, RecursionError):
            index = Index.model_validate(json.loads(content or b""))
            if all(len(part.values) == len(index.columns) and part.size <= MAX_BYTES for part in index.parts):
                return index
        return None

    def encode(self) -> bytes:
        """Return the content of its file."""
        return json.dumps(self.model_dump()).encode()


def checked_part(content: bytes | None, part: Part, index: Index, tokens: range) -> Integers | None:
    """Return the integers of a part, or None unless it is what the index says, and its tokens are in a range."""
    if content is None or len(content) != part.size or hashlib.sha256(content).hexdigest() != part.name:
        return None
    integers = np.frombuffer(content, INTEGER)
    for column, (name, count) in enumerate(zip(index.columns, part.values, strict=True)):
        start = part.values_at(column)
        offsets = integers[part.offsets_at(column) : start]
        if offsets[0] != 0 or offsets[-1] != count or (offsets[1:] < offsets[:-1]).any():
            return None
        values = integers[start : start + count]
        if name == "tokens" and count and not (int(values.min()) in tokens and int(values.max()) in tokens):
            return None
    return integers


def write_parts(folder: Path, examples: Iterable[Example], warnings: Sequence[str], mode: int) -> Index:
    """Write examples into a folder, and return their index. `warnings` may grow until the examples end.

    An example that lacks a column gets an empty list there.
    """
    columns: list[str] = []
    parts: list[Part] = []
    variables = VariableCounts()
    tokens: Integers = np.zeros(0, INTEGER)
    cut = 0
    present: _Present = {}
    for batch in sized_chunks(examples, _count_integers, _PART_INTEGERS):
        names = dict.fromkeys(chain.from_iterable(batch))
        if VARIABLES in names:
            del names[VARIABLES]
            for example in batch:
                variables.add(example.get(VARIABLES, ()))
        for name in names:
            if name not in columns:
                present |= {(number, len(columns)): np.zeros(0, np.intp) for number in range(len(parts))}
                columns.append(name)
        content: list[bytes] = []
        counts = []
        for column, name in enumerate(columns):
            rows = [example[name] for example in batch if name in example]
            if len(rows) < len(batch):
                present[len(parts), column] = np.flatnonzero([name in example for example in batch])
                rows = [example.get(name, ()) for example in batch]
            values = flattened(rows)
            content += [np.cumsum([0, *map(len, rows)]).astype(INTEGER).tobytes(), values.tobytes()]
            counts.append(len(values))
            if name == "tokens":
                tokens = np.union1d(tokens, values[~np.isin(values, tokens)])
            elif name == "cut":
                cut += int(values.sum())
        parts.append(_write_part(folder, b"".join(content), len(batch), counts, mode))
    parts = [_widened(folder, part, len(columns), mode) for part in parts]
    digest = hashlib.sha256()
    blocks = _digested(folder, parts, len(columns), present)
    block_count = len(columns) * (2 * len(parts) + 1)
    for block in with_progress(blocks, "hashing the tokens", "blocks", lambda hashed: hashed / block_count):
        digest.update(block)
    return Index(
        digest=digest.hexdigest(),
        warnings=list(warnings),
        variables=variables.usual(),
        columns=columns,
        tokens=tokens.tolist(),
        cut=cut,
        parts=parts,
    )


def flattened(rows: Iterable[Sequence[int]]) -> Integers:
    """Return the integers of all rows, one after the other. Unlike NumPy, `array` refuses what is no int32."""
    return np.frombuffer(array("i", list(chain.from_iterable(rows))), np.int32).astype(INTEGER, copy=False)


def write_file(path: Path, content: bytes, mode: int) -> None:
    """Write a file of the cache, which appears whole. It is not flushed: its reader notices what a crash has left."""
    with draft_in(path.parent) as draft:
        draft.touch(mode & 0o666)
        draft.write_bytes(content)
        os.replace(draft, path)


def read_file(path: Path) -> bytes | None:
    """Return a file of the cache, or None if there is none."""
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return None


def _write_part(folder: Path, content: bytes, examples: int, values: list[int], mode: int) -> Part:
    part = Part(name=hashlib.sha256(content).hexdigest(), examples=examples, values=values)
    write_file(folder / part.name, content, mode)
    return part


def _widened(folder: Path, part: Part, columns: int, mode: int) -> Part:
    """Return a part that also has the columns which only later examples have brought."""
    missing = columns - len(part.values)
    if not missing:
        return part
    content = (folder / part.name).read_bytes() + bytes(INTEGER.itemsize * missing * (part.examples + 1))
    return _write_part(folder, content, part.examples, [*part.values, *[0] * missing], mode)


def _count_integers(example: Example) -> int:
    return sum(map(len, example.values()), len(example))


def _digested(folder: Path, parts: list[Part], columns: int, present: _Present) -> Iterator[bytes]:
    """Yield what ledgers have the digest of: of each column all values, and then all offsets as int64."""

    def read(part: Part, start: int, count: int) -> Integers:
        return np.fromfile(folder / part.name, INTEGER, count, offset=INTEGER.itemsize * start)

    for column in range(columns):
        for part in parts:
            yield read(part, part.values_at(column), part.values[column]).tobytes()
        yield bytes(8)
        before = 0
        for number, part in enumerate(parts):
            ends = read(part, part.offsets_at(column) + 1, part.examples).astype("<i8") + before
            yield (ends[present[number, column]] if (number, column) in present else ends).tobytes()
            before += part.values[column]
