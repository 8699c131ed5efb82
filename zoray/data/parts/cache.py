"""Finds the examples of a key in this machine's cache or with the run, or makes them and puts them into both."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from filelock import FileLock, Timeout

from zoray.data.parts.contents import Shared
from zoray.data.parts.drafts import decode_draft
from zoray.data.parts.index import Index, Part, read_file, write_file, write_parts
from zoray.data.parts.users import LOCK, note_use
from zoray.data.tokens import Example
from zoray.system.deleting import Proof, remove_tree
from zoray.system.files import FOLDER_MODE, close_to_others, is_uri
from zoray.system.progress import noting_progress, repeat_note, with_progress

TRANSFERS = 16
"""Number of parts that are uploaded or downloaded at a time."""

_LOCK_SECONDS = 2.0


class Cache:
    """The examples of one key.

    The cache outlasts a run, and serves others. So it takes nothing from a run but parts, whose names prove their
    content: no index, no draft, and no index that was made of such drafts.

    Args:
        folder: Their folder on this machine, whose name is the key.
        mode: Permissions of that folder and of its parent.
        shared: Their place in the run, unless they stay on this machine.
    """

    def __init__(self, folder: Path, mode: int = FOLDER_MODE, shared: Shared | None = None) -> None:
        self.folder = folder
        self.mode = mode
        self.run = shared.run if shared else None
        self._shared = shared
        self.index_path = folder / "index.json"
        self._key = folder.name
        self._drafts = folder / "drafts"
        self._is_own_work = True

    def open(self, make: Callable[[], Iterable[Example]], warnings: Sequence[str]) -> Index:
        """Return the index. One process of all calls `make`, and the others repeat its lines of progress.

        Raises:
            OSError: The cache cannot be written.
        """
        for folder in (self.folder.parent, self.folder):
            folder.mkdir(mode=self.mode, parents=True, exist_ok=True)
        close_to_others(self.folder.parent)  # it may be open, with the tokens of other runs
        with self._locked():
            note_use(self.folder)
            index = self._find_here()
            shared = self._shared
            if index is None:
                with shared.run.turn(shared.key, self._find_with_run) if shared else nullcontext() as found:
                    return found or self._make(make(), warnings)
            if shared and shared.run.may_write:
                with shared.run.turn(shared.key, self._find_with_run) as found:
                    if found is None:
                        self._store(index)
            return index

    def read_draft(self, name: str) -> list[Example] | None:
        """Return the examples of a draft, unless it is missing or damaged."""
        with suppress(ValueError):
            return decode_draft(read_file(self._drafts / name) or b"")
        if self.run:
            with suppress(ValueError):
                examples = decode_draft(self.run.read(f"drafts/{self._key}/{name}") or b"")
                self._is_own_work = False
                return examples
        return None

    def write_draft(self, name: str, draft: bytes) -> None:
        """Keep a draft until the examples are complete."""
        self._drafts.mkdir(mode=self.mode, exist_ok=True)
        write_file(self._drafts / name, draft, self.mode)
        if self.run:
            self.run.write(f"drafts/{self._key}/{name}", draft)

    def _make(self, examples: Iterable[Example], warnings: Sequence[str]) -> Index:
        index = write_parts(self.folder, examples, warnings, self.mode)
        if self._is_own_work:
            write_file(self.index_path, index.encode(), self.mode)
        remove_tree(self._drafts, Proof.cached(self.folder), ignore_errors=True)
        self._store(index)
        return index

    def _find_here(self) -> Index | None:
        index = Index.parse(read_file(self.index_path))
        with suppress(FileNotFoundError):
            if index and all((self.folder / part.name).stat().st_size == part.size for part in index.parts):
                return index
        return None

    def _find_with_run(self) -> Index | None:
        assert self._shared is not None
        index = Index.parse(self._shared.run.read(f"{self._shared.key}.json"))
        return index if index and not self._lacking(index) else None

    def _lacking(self, index: Index) -> list[Part]:
        """Return the parts that the run does not have."""
        assert self.run is not None
        sizes = self.run.sizes("parts")
        return list({part.name: part for part in index.parts if sizes.get(part.name) != part.size}.values())

    def _store(self, index: Index) -> None:
        """Give the run the parts that it lacks, and then the index."""
        if self._shared is None or not self._shared.may_be_stored():
            return
        run = self._shared.run
        lacking = self._lacking(index)
        if not run.has_room(sum(part.size for part in lacking)):
            run.remove(f"drafts/{self._key}")

        def upload(part: Part) -> None:
            if run.may_write:
                run.write(f"parts/{part.name}", (self.folder / part.name).read_bytes())

        with ThreadPoolExecutor(TRANSFERS if is_uri(run.address) else 1) as threads:
            uploads = threads.map(upload, lacking)
            list(with_progress(uploads, "storing the tokens", "parts", lambda stored: stored / len(lacking)))
        run.write(f"{self._shared.key}.json", index.encode())
        run.remove(f"drafts/{self._key}")
        for part in lacking if run.is_full else ():  # without the others they only take the ledger's room
            run.remove(f"parts/{part.name}")

    @contextmanager
    def _locked(self) -> Iterator[None]:
        lock = FileLock(self.folder / LOCK)
        note = self.folder / "progress"
        seen = read_file(note)
        while not lock.is_locked:
            try:
                lock.acquire(timeout=_LOCK_SECONDS)
            except Timeout:
                if (latest := read_file(note)) != seen:
                    seen = latest
                    repeat_note(latest or b"")

        def write_note(line: bytes) -> None:
            with suppress(OSError):
                write_file(note, line, self.mode)

        try:
            with noting_progress(write_note):
                yield
        finally:
            lock.release()
