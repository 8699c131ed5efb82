"""Brings a file through Ray's dashboard in pieces, and goes on where a transfer broke.

The dashboard cuts every reply off after five minutes, and serves no range of bytes. It does serve a file's last lines.
So the head splits a file into pieces, and a broken piece goes on after the last line feed that has arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from http.client import IncompleteRead
from pathlib import Path
from typing import NamedTuple

from launch.jobs.failures import LINK_ERRORS
from launch.jobs.job_client import Job, JobServer
from zoray.system.deleting import Proof, remove_file

PIECE_BYTES = 4 << 20
_CHUNK = 1 << 14


class Piece(NamedTuple):
    """A file on the head that has a part of a result.

    Attributes:
        name: Its path within the reply's folder.
        lines: Its number of lines, with a last one that has no line feed.
    """

    name: str
    size: int
    lines: int


def split(file: Path, folder: Path, prefix: str, piece_bytes: int) -> list[Piece]:
    """Replace a file by pieces in a folder, whose names begin with `prefix`."""
    pieces: list[Piece] = []
    with file.open("rb") as stream:
        while content := stream.read(piece_bytes):
            name = f"{prefix}.{len(pieces)}"
            (folder / name).write_bytes(content)
            pieces.append(Piece(name, len(content), content.count(b"\n", 0, -1) + 1))
    remove_file(file, Proof.made(folder))
    return pieces


def download(server: JobServer, job: Job, folder: str, piece: Piece, write: Callable[[bytes], None]) -> None:
    """Pass each byte of a piece to `write`, once and in order.

    Args:
        folder: Name of the reply's folder among Ray's logs.

    Raises:
        ResourceError: The dashboard refuses the piece, or no new byte has come for its `retry_seconds`.
    """
    received = 0
    whole_lines = 0
    line_start = 0

    def new_chunks() -> Iterator[bytes]:
        position = line_start
        lines = piece.lines - whole_lines if whole_lines else -1
        with server.open_file(job, f"{folder}/{piece.name}", timeout=60, lines=lines) as stream:
            while chunk := stream.read(_CHUNK):
                position += len(chunk)
                if position > received:
                    yield chunk[received - position :]
        raise IncompleteRead(b"", piece.size - received)

    chunks = new_chunks()

    def next_chunk() -> bytes:
        nonlocal chunks
        try:
            return next(chunks)
        except LINK_ERRORS:
            chunks = new_chunks()
            raise

    while received < piece.size:
        chunk = server.dashboard.retrying(next_chunk)
        write(chunk)
        if line_feeds := chunk.count(b"\n"):
            whole_lines += line_feeds
            line_start = received + chunk.rindex(b"\n") + 1
        received += len(chunk)
