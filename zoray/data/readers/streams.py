"""The text of a file: decompressed, and decoded from UTF-8 or what its byte-order mark says."""

from __future__ import annotations

import codecs
import io
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import PurePosixPath
from typing import Any

import pyarrow as pa

from zoray.data.readers.limits import MAX_RATIO, RATIO_FREE_BYTES, check_expansion
from zoray.data.readers.position import note_position
from zoray.errors import DataError
from zoray.system import files as stores

CODECS = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd"}

_BLOCK = 1 << 18
_NOT_TEXT = {
    b"PK\x03\x04": ("a ZIP archive or an Excel workbook", "Unpack an archive; give a workbook the suffix .xlsx."),
    b"\x1f\x8b": ("compressed with gzip", "Add .gz to its name, or unpack it."),
    b"version https://git-lfs": ("a pointer of Git LFS", "Fetch it with `git lfs pull`."),
}


def suffix(path: str) -> str:
    """Return the suffix that tells the format, without that of the compression."""
    pure = PurePosixPath(path.lower())
    return PurePosixPath(pure.stem).suffix if pure.suffix in CODECS else pure.suffix


@contextmanager
def open_text(path: str, newline: str | None) -> Iterator[io.TextIOWrapper]:
    """Open a file as text; `newline` as for `open`.

    Raises:
        DataError: It is no text, has another encoding, or is a decompression bomb.
    """
    with _open_bytes(path) as stream:
        encoding = _encoding(stream.peek(64), path)
        try:
            yield io.TextIOWrapper(stream, encoding, newline=newline)
        except UnicodeDecodeError as error:
            raise DataError(
                f"The file is not {encoding.removesuffix('-sig').upper()}: it has the byte "
                f"0x{error.object[error.start]:02x}.",
                where=f"{path}, line {_undecodable_line(path, encoding)}",
                advice="Save it as UTF-8. In Excel that is the file type 'CSV UTF-8'.",
            ) from error


def _encoding(start: bytes, path: str) -> str:
    for magic, (kind, advice) in _NOT_TEXT.items():
        if start.startswith(magic):
            raise DataError(f"The file is {kind}.", where=path, advice=advice)
    encoding = json.detect_encoding(start)
    if encoding.endswith(("-le", "-be")):  # guessed from zero bytes
        what = "The file begins with zero bytes: it is no text, or UTF-16 without a byte-order mark."
        raise DataError(what, where=path, advice="Save it as UTF-8.")
    return encoding


def _undecodable_line(path: str, encoding: str) -> int:
    """Read the file again: the error of a `TextIOWrapper` has only a position within its last block."""
    line = 1
    with _open_bytes(path) as stream, suppress(UnicodeDecodeError):
        for text in codecs.iterdecode(iter(lambda: stream.readline(_BLOCK), b""), encoding):
            line += text.count("\n")
    return line


@contextmanager
def _open_bytes(path: str) -> Iterator[io.BufferedReader]:
    codec = CODECS.get(PurePosixPath(path.lower()).suffix)
    if codec:
        # A bomb is found by decompressing alone, which is many times faster than reading its rows.
        with stores.open_file(path) as compressed:
            content = _Decompressed(compressed, codec, path)
            while compressed.tell() <= RATIO_FREE_BYTES // MAX_RATIO and content.read(_BLOCK):
                pass
    with stores.open_file(path) as compressed:
        yield io.BufferedReader(_Decompressed(compressed, codec, path), _BLOCK)


class _Decompressed(io.RawIOBase):
    """The decompressed bytes of a file, as long as they stay within the limit."""

    def __init__(self, compressed: Any, codec: str | None, path: str) -> None:
        self._compressed = compressed
        self._stream = pa.input_stream(compressed, compression=codec)
        self._path = path
        self._size = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count: int = self._stream.readinto(buffer)
        self._size += count
        check_expansion(self._compressed.tell(), self._size, self._path)
        note_position(self._path, self._compressed.tell())
        return count
