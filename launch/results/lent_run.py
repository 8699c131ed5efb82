"""A step of a run, for a worker that may share no folder with the head. It fetches only the files that it lacks."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

from filelock import FileLock

from actors.cluster.lender import Lent, pieces
from launch.inputs import Input, with_inputs_at
from launch.results.held import copy_step
from launch.results.stored import has_examples
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import CONFIG
from zoray.run.folder import RunFolder
from zoray.run.retention import snapshot_place
from zoray.run_file.load import dump
from zoray.run_file.uploads import with_texts
from zoray.run_file.yaml12 import dump_yaml, parse
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.system import files as stores


@dataclass(frozen=True)
class LentRun:
    """What a worker needs to open a run.

    Attributes:
        keys: The configuration, in which each local input has its absolute path on the head.
        inputs: The files of each such path.
        tokenizer: The folder of the run's copy of its tokenizer, if that is in use.
        floor_folder: Path or URI of the folder with the snapshot at which `commits` begin.
        tokens: The tokens that are stored with a run in a folder, if the worker reads data.
    """

    address: str
    keys: dict[str, Any]
    inputs: dict[str, Lent]
    tokenizer: str | None
    header: Header
    trainable_file: bytes
    commits: Lent
    floor_folder: str
    snapshot: Lent | None
    tokens: Lent | None

    @staticmethod
    def of(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int, has_data: bool, scratch: Path) -> LentRun:
        """Describe a step on the head, with some files in the folder `scratch`. Raise as `copy_step` does.

        Args:
            has_data: Whether the worker scores the held-out data.
        """
        has_data = has_data or (has_examples(config) and "prompt" not in ledger.header)
        unneeded = () if has_data else (*listed(config.task.train), *listed(config.task.eval), config.teacher)
        inputs: dict[str, Lent] = {}

        def lend(source: Input) -> str:
            if source.written in unneeded and source.written != config.model:
                return source.written
            root = Path(*takewhile(lambda part: "*" not in part, source.path.parent.parts))
            known = [root / name for name in inputs.get(str(source.path), Lent(root, {})).files]
            inputs[str(source.path)] = Lent.of(root, {*known, *source.files})
            return str(source.path)

        keys = parse(dump(with_inputs_at(config, lend)), folder.address)
        if tokenizer := config.model_keys.tokenizer_copy:
            inputs[tokenizer] = _lend_folder(Path(tokenizer).parent, Path(tokenizer))
        snapshot = None
        with copy_step(folder, config, ledger, step, scratch / "ledger") as copy:
            if copy.floor and step and not stores.is_uri(copy.floor_folder):
                start = min(step, copy.floor.step)
                place = snapshot_place(copy.floor_folder, start, copy.floor.digests[start])
                snapshot = _lend_folder(Path(copy.floor_folder), Path(place))
        tokens = Path(folder.address, "tokens")
        return LentRun(
            folder.address,
            keys,
            inputs,
            tokenizer,
            ledger.header,
            folder.read_trainable_file(ledger),
            Lent.of(copy.path.parent, [copy.path]),
            copy.floor_folder,
            snapshot,
            _lend_folder(tokens, tokens) if has_data and tokens.is_dir() else None,
        )

    @property
    def files(self) -> list[Lent]:
        """Return all that a worker may fetch."""
        return [*self.inputs.values(), *filter(None, (self.commits, self.snapshot, self.tokens))]

    @contextmanager
    def opened(self, lender: Any, home: Path, renamed: dict[str, str]) -> Iterator[tuple[RunFolder, RunConfig, Ledger]]:
        """Yield the run on a worker. Its step must be restored within the block, which deletes a fetched snapshot.

        Args:
            home: An empty folder, which stays as long as the run is used.
            renamed: Gets the head's path of each that the run has here.

        Raises:
            OSError: A file cannot be fetched.
        """
        paths = {
            path: str(_cached(lender, lent) / Path(path).relative_to(lent.root)) for path, lent in self.inputs.items()
        }
        folder = RunFolder(home / Path(self.address).name)
        renamed |= {here: there for there, here in paths.items()} | {folder.address: self.address}
        stores.make_folder(folder.path)
        folder.store.write(CONFIG, dump_yaml(with_texts(self.keys, lambda text: paths.get(text, text))).encode())
        folder.write_trainable_file(self.trainable_file)
        config = folder.config()
        if self.tokenizer:
            config = config.with_tokenizer_copy(paths[self.tokenizer])
        if self.tokens:
            (folder.path / "tokens").symlink_to(_cached(lender, self.tokens))
        with stores.scratch_folder() as scratch:
            ledger = Ledger.open(_fetched(lender, self.commits, scratch / "ledger"), quick=True)
            ledger.header = self.header
            ledger.floor_folder = self.floor_folder
            if self.snapshot:
                ledger.floor_folder = str(_fetched(lender, self.snapshot, scratch / "floor"))
            yield RunFolder(self.address) if stores.is_uri(self.address) else folder, config, ledger


def _lend_folder(root: Path, folder: Path) -> Lent:
    """Lend the files below a folder, but for hidden ones, which are still being written."""
    files = (file for file in folder.rglob("*") if not any(part[0] == "." for part in file.relative_to(folder).parts))
    return Lent.of(root, filter(Path.is_file, files))


def _cached(lender: Any, lent: Lent) -> Path:
    """Return the folder in which this machine has the files. Its processes and later commands share one copy."""
    if lent.is_here:
        return lent.root
    copy = stores.cache_root().absolute() / "inputs" / hashlib.sha256(str(lent).encode()).hexdigest()[:32]
    stores.make_folder(copy)
    with FileLock(copy.with_suffix(".lock")):
        return _fetched(lender, lent, copy)


def _fetched(lender: Any, lent: Lent, to: Path) -> Path:
    if lent.is_here:
        return lent.root
    for name, (size, _) in lent.files.items():
        target = to / name
        if not target.exists():
            with stores.new_files(str(target.parent)) as staging, (staging / target.name).open("wb") as file:
                file.writelines(pieces(lender, lent.root / name, 0, size))
    return to
