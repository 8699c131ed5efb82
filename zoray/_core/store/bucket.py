"""A run in a bucket of S3 or Google Cloud Storage."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from zoray._core.ledger.log import encode_header
from zoray._core.store.base import CONFIG, LOG, RunStore
from zoray._core.store.ledger import HEADER, BucketLedger
from zoray._core.store.manifest import VERSIONS, Manifest, Manifests
from zoray._core.store.objects import Objects
from zoray.errors import LedgerError


class BucketStore(RunStore):
    """Keeps each file in an object, the texts and the state in the manifest, and the ledger in slots."""

    is_remote = True
    ledger_file = HEADER

    def __init__(self, address: str) -> None:
        self.objects = Objects(address)
        self.manifests = Manifests(self.objects)
        self.address = self.objects.address
        self._header: bytes | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return BucketStore, (self.address,)

    def read(self, name: str) -> bytes | None:
        return self.objects.get(name)

    def write(self, name: str, content: bytes) -> None:
        self.manifests.confirm()
        self.objects.put(name, content)

    def create(self, name: str, content: bytes) -> bool:
        return self.objects.create(name, content)

    def names(self, folder: str = "") -> list[str]:
        return self.objects.names(folder)

    def make(self, config: bytes) -> bool:
        # Not `names`: some stores go on listing a folder whose objects are deleted.
        if self.read(CONFIG) is not None or self.objects.all_names():
            return False
        self.objects.check_conditions()
        return self.create(CONFIG, config + f"# {secrets.token_hex(8)}\n".encode())

    def delete(self) -> None:
        self.manifests.confirm()
        self.manifests.let_go()
        self.objects.remove(sorted(self.objects.all_names(), key=lambda name: name.startswith(VERSIONS)))  # lock last
        self.manifests.refresh()
        self._header = None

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
        assert self._header is not None
        confirm = self.manifests.confirm
        return BucketLedger(self.objects, self._header, confirm, writable=writable, repair=repair, quick=quick)


class _LogHandler(logging.Handler):
    def __init__(self, store: BucketStore) -> None:
        super().__init__()
        self._store = store

    def emit(self, record: logging.LogRecord) -> None:
        self._store.append(LOG, f"{self.format(record)}\n")
