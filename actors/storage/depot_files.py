"""A replica's end of the `depot`: a file system of fsspec, so that snapshots use a depot as they use a bucket."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fsspec import AbstractFileSystem

from actors.storage.depot import Piece
from actors.storage.routes import HEAD_PROTOCOL
from zoray.system import pulse
from zoray.system.deleting import Proof, remove_file

PIECE_BYTES = 4 << 20

_ATTEMPTS = 3
_DAMAGED = f"a piece has arrived damaged {_ATTEMPTS} times; check the network and the memory of both machines"


class DepotFiles(AbstractFileSystem):  # type: ignore[misc]
    """The files at `head://JOB/ROOT`. It has only the methods that snapshots need."""

    protocol = HEAD_PROTOCOL
    cachable = False  # fsspec would keep an instance for the thread of each upload

    def call(self, job: str, method: str, *arguments: Any) -> Any:
        """Call a method of a job's `Depot`. Raise its error, or a `ConnectionError` if it does not reply."""
        raise NotImplementedError

    def ls(self, path: str, detail: bool = True) -> list[Any]:
        """Return fsspec's records of what is in a folder, or without `detail` the paths."""
        job, folder = self._split(path)
        entries = [
            {"name": f"{job}/{folder}/{name}", "size": size or 0, "type": "directory" if size is None else "file"}
            for name, size in self.call(job, "sizes", folder).items()
        ]
        return entries if detail else [entry["name"] for entry in entries]

    def rm(self, paths: list[str], recursive: bool = True) -> None:
        """Delete snapshots."""
        for job, path in map(self._split, paths):
            self.call(job, "remove", path)

    def put_file(self, staged: str, address: str) -> None:
        """Move a temporary local file to the depot."""
        job, path = self._split(address)
        size = os.path.getsize(staged)
        with open(staged, "rb") as file, self._transfer(job) as transfer:
            remove_file(Path(staged), Proof.made(staged))  # if this process is killed, the file goes with it
            for offset in range(0, max(1, size), PIECE_BYTES):
                piece = Piece.of(file.read(PIECE_BYTES))
                if not any(self.call(job, "write", transfer, path, size, offset, piece) for _ in range(_ATTEMPTS)):
                    raise OSError(_DAMAGED)
                pulse.note_piece()

    def get(self, addresses: list[str], targets: list[str]) -> None:
        """Copy files of one snapshot to local paths."""
        job, _ = self._split(addresses[0])
        paths = [path for _, path in map(self._split, addresses)]
        with self._transfer(job) as transfer:
            self.call(job, "hold", transfer, paths)
            for path, target in zip(paths, targets, strict=True):
                with open(target, "wb") as file:
                    received = PIECE_BYTES
                    while received == PIECE_BYTES:
                        received = file.write(self._read(job, transfer, path, file.tell()))
                        pulse.note_piece()

    def _read(self, job: str, transfer: int, path: str, offset: int) -> bytes:
        for _ in range(_ATTEMPTS):
            piece: Piece = self.call(job, "read", transfer, path, offset, PIECE_BYTES)
            if piece.is_intact:
                return piece.content
        raise OSError(_DAMAGED)

    @contextmanager
    def _transfer(self, job: str) -> Iterator[int]:
        transfer = secrets.randbits(64)
        is_reachable = True
        try:
            yield transfer
        except ConnectionError:
            is_reachable = False
            raise
        finally:
            if is_reachable:
                with suppress(ConnectionError):  # the depot's next sweep does the same
                    self.call(job, "end", transfer)

    def _split(self, address: str) -> tuple[str, str]:
        """Return the job of an address, and the path in its depot."""
        job, _, path = self._strip_protocol(address).partition("/")
        return job, path
