"""The bytes that a ledger begins with, before its first commit.

The header is one *frame*:

    8-byte magic | u32 length of the JSON | JSON with sorted keys | sha256 of all before

A compacted ledger has a frame with its `Floor` before the header. That frame has another magic, so that releases
without compaction refuse the ledger.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Mapping
from typing import Any

from zoray.errors import LedgerError
from zoray.ledger.commits import HASH_SIZE
from zoray.ledger.floor import Floor
from zoray.ledger.header import Header

MAGIC = b"ZORAYLG2"
FIRST_MAGIC = b"ZORAYLG1"
"""Start of a ledger that only `zoray migrate` reads."""

COMPACTED_MAGIC = b"ZORAYLG3"

FRAME_PREFIX = struct.Struct("<8sI")


def encode_header(header: Mapping[str, Any]) -> bytes:
    """Return the bytes that a ledger begins with."""
    return _framed(MAGIC, header)


def decode_header(data: bytes, where: str) -> tuple[Header, bytes]:
    """Return the header that `encode_header` was given, and its hash."""
    return _unframed(MAGIC, data, where), data[-HASH_SIZE:]


def encode_start(floor: Floor, stored_header: bytes) -> bytes:
    """Return the bytes that a compacted ledger begins with."""
    return _framed(COMPACTED_MAGIC, floor.as_json()) + stored_header


def decode_start(data: bytes, where: str) -> tuple[Floor, bytes]:
    """Return what `encode_start` was given, or raise a `LedgerError` if either is damaged."""
    _, end = frame_at(data)
    decode_header(data[end:], where)
    return decode_floor(data[:end], where), data[end:]


def decode_floor(frame: bytes, where: str) -> Floor:
    """Return the floor in the first frame of a compacted ledger."""
    return Floor.from_json(_unframed(COMPACTED_MAGIC, frame, where), where)


def frame_at(data: bytes) -> tuple[bytes, int]:
    """Return the magic and the size in bytes of the frame that `data` begins with."""
    magic, length = FRAME_PREFIX.unpack_from(data.ljust(FRAME_PREFIX.size))
    return magic, FRAME_PREFIX.size + length + HASH_SIZE


def _framed(magic: bytes, value: Mapping[str, Any]) -> bytes:
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()
    data = FRAME_PREFIX.pack(magic, len(text)) + text
    return data + hashlib.sha256(data).digest()


def _unframed(magic: bytes, data: bytes, where: str) -> Any:
    if not data.startswith(magic) or hashlib.sha256(data[:-HASH_SIZE]).digest() != data[-HASH_SIZE:]:
        raise LedgerError("the header is damaged", where=where, advice="restore the file from a copy")
    return json.loads(data[FRAME_PREFIX.size : -HASH_SIZE])
