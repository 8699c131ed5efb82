"""The folder of a run. A bucket holds the same, in another layout (docs/formats.md).

config.yaml      the configuration as resolved
ledger/          the commits: the run itself
core.safetensors the scale of a linear probe, or the bases of subspace adapters
metrics/         steps.jsonl, evaluations.jsonl, digests.jsonl, scaling.jsonl: one JSON object a line
snapshots/       step-N/: weights at a step, to shorten replay; `snapshot_dir` puts them elsewhere
log.txt          what happened, in words
state.json       who runs it and where, or how it ended
handover.json    while a job runs: what a coordinator leaves for its successor
token            lets its owner scale and stop the run
tensorboard/     event files, if `report_to` asks for them
trackers/        the run's id in W&B and MLflow
"""

from __future__ import annotations

import errno
import json
import os
import re
import secrets
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from zoray._core.files import is_uri
from zoray._core.ledger.log import Ledger
from zoray._core.store.base import CONFIG, LOG, STATE, RunStore
from zoray._core.store.base import StorageError as StorageError
from zoray._core.store.bucket import BucketStore
from zoray._core.store.folder import FolderStore
from zoray.errors import RunError, ZorayError

if TYPE_CHECKING:
    # Importing it takes longer than `zoray status` does otherwise.
    from zoray._core.schema import RunConfig

_TRAINABLE_FILE = "core.safetensors"
_TAIL = 1 << 20
"""Bytes at the end of a table that are read for its latest rows: it may have a million."""

_LAST_ROWS = 1 << 14

_DRAWS = 20
"""Names that are tried for a new run: an earlier one may have drawn the same digits."""

Table = Literal["steps", "evaluations", "digests", "scaling"]


class RunFolder:
    """The files of one run. `create` makes a new run, `find` opens one that exists.

    Attributes:
        store: reads and writes the files, and opens the ledger.
        address: is the run's path or URI. It is `output_dir`, a slash, and the `name` of the run.
        path, config_path, ledger, snapshots, log, state_path, token_path: locate the folder, and the files that this
            module's docstring lists. A run in a bucket does not have these attributes.
    """

    def __init__(self, path: Path | str) -> None:
        self.store: RunStore
        if isinstance(path, str) and is_uri(path):
            self.store = BucketStore(path)
        else:
            self.path = Path(path)
            self.store = FolderStore(self.path)
            self.config_path = self.path / CONFIG
            self.ledger = self.path / "ledger"
            self.snapshots = self.path / "snapshots"
            self.log = self.path / LOG
            self.state_path = self.path / STATE
            self.token_path = self.path / "token"
        self.address = self.store.address
        self.output_dir, self.name = os.path.split(self.address)

    @property
    def reference(self) -> str:
        """Return what to call the run in a command: its name if the command would find it, otherwise its address."""
        return self.name if self.output_dir == os.path.abspath("runs") else self.address

    @staticmethod
    def at(place: str, name: str = "") -> RunFolder:
        """Return the run at a path or URI, or the one called `name` in it, whether or not it exists."""
        if is_uri(place):
            return RunFolder(f"{place.rstrip('/')}/{name}")
        return RunFolder(Path(place).expanduser().absolute() / name)

    @staticmethod
    def create(config: RunConfig, stem: str) -> RunFolder:
        """Create a new folder under `output_dir`, named `run_name`, or `stem` and four hexadecimal digits.

        Raises:
            RunError: a folder of that name exists.
            StorageError: it cannot be made.
        """
        from zoray._core.config.load import dump

        for _ in range(1 if config.run_name else _DRAWS):
            folder = RunFolder.at(config.output_dir, new_name(config, stem))
            try:
                if folder.store.make(dump(config).encode()):
                    return folder
            except OSError as error:
                raise storage_error(error, folder.path) from error
        advice = f"continue it with `zoray resume {folder.reference}`, or choose another run_name"
        raise RunError(f"The run {folder.name} exists already.", where=folder.address, advice=advice)

    @staticmethod
    def find(run: str, output_dir: str = "runs") -> RunFolder:
        """Find the folder of a run, given by its path, its URI, or its name under `output_dir`.

        Raises:
            RunError: there is no such run, its configuration is missing, or it is from before release 0.2.0.
        """
        places = [RunFolder.at(run)]
        if is_uri(run):
            output_dir = run if places[0].output_dir.endswith(":") else places[0].output_dir
        elif not (is_uri(output_dir) and os.path.dirname(run)):
            places.append(RunFolder.at(output_dir, run))
        for folder in places:
            if folder.has_config():
                folder.require_current()
                return folder
            if "ledger" in folder.store.names():
                advice = "copy the configuration it was started with to that place"
                raise RunError(f"The run {run} has no config.yaml.", where=folder.address, advice=advice)
        known = ", ".join(folder.name for folder in RunFolder.all(output_dir))
        advice = f"give one of: {known}" if known else "start one with `zoray train CONFIG`"
        raise RunError(f"There is no run {run!r}.", where=RunFolder.at(output_dir).address, advice=advice)

    @staticmethod
    def all(output_dir: str = "runs") -> list[RunFolder]:
        """Return the runs under `output_dir`, by name."""
        if not is_uri(output_dir):
            return [RunFolder(path.parent) for path in sorted(RunFolder.at(output_dir).path.glob(f"*/{CONFIG}"))]
        names = [name for name in BucketStore(output_dir).names() if re.fullmatch(r"\w[\w.-]*", name)]
        return [folder for name in names if (folder := RunFolder.at(output_dir, name)).has_config()]

    def has_config(self) -> bool:
        return self.store.read(CONFIG) is not None if self.store.is_remote else self.config_path.is_file()

    def snapshots_of(self, config: RunConfig) -> str:
        """Return the path or URI of the run's snapshots."""
        if config.snapshot_dir is None:
            return self.store.locate("snapshots")
        # A relative path starts at the folder of the runs, so that every process finds the same one.
        parent = config.snapshot_dir
        if not is_uri(parent):
            parent = os.path.join(self.output_dir, Path(parent).expanduser())
        return f"{parent.rstrip('/')}/{self.name}"

    def agreed_digests(self, ledger: Ledger) -> dict[int, tuple[str, bytes]]:
        """Return by recent step the digest (hex) that replicas agreed on, and the hash of the commit before it."""
        agreed = {}
        for row in self.scan("digests", _TAIL):
            step = int(row["step"])
            if step <= ledger.next_step:
                # In a bucket each hash would cost a request, so there the rows have it.
                head = bytes.fromhex(row["head"]) if "head" in row else ledger.hash_before(step)
                agreed[step] = (str(row["digest"]), head)
        return agreed

    def require_ledger(self) -> None:
        """Refuse a run that ended before its first step.

        Raises:
            RunError: it has no ledger.
        """
        if not self.store.has_ledger():
            advice = "remove that folder, and start it anew with `zoray train`"
            what = "The run has no ledger: it ended before its first step."
            raise RunError(what, where=self.address, advice=advice)

    def require_current(self) -> None:
        """Refuse a run from before release 0.2.0.

        Raises:
            RunError: its ledger has the earlier format.
        """
        if self.store.is_remote:
            return
        with suppress(OSError), (self.ledger / "commits.bin").open("rb") as file:
            if file.read(8) == b"ZORAYLG1":
                # Not as advice, which `zoray list` does not show.
                command = f"zoray migrate {self.reference}"
                what = f"The run {self.name} is from before release 0.2.0: convert it with `{command}`."
                raise RunError(what, where=self.address)

    def write_trainable_file(self, file: bytes) -> None:
        """Write core.safetensors, if the run's trainable has one."""
        if file:
            self.store.write(_TRAINABLE_FILE, file)

    def read_trainable_file(self, ledger: Ledger) -> bytes:
        """Return the bytes of core.safetensors, or empty if the run has none.

        Raises:
            RunError: the file is missing, or is not the one that the ledger was made with.
        """
        if "scale" not in ledger.header:
            return b""
        file = self.store.read(_TRAINABLE_FILE) or b""
        if sha256(file).hexdigest() != ledger.header.get("scale"):
            advice = "copy the file from where the run was made"
            where = self.store.locate(_TRAINABLE_FILE)
            raise RunError("The run's core.safetensors is missing, or was changed.", where=where, advice=advice)
        return file

    def write_config(self, config: RunConfig) -> None:
        """Write the configuration as resolved."""
        from zoray._core.config.load import dump

        self.store.write(CONFIG, dump(config).encode())

    def config(self, overrides: list[str] | None = None) -> RunConfig:
        """Return the run's configuration, with overrides of the form `key=value`."""
        from zoray._core.config.load import load

        self.require_current()
        if not self.store.is_remote:
            return load(self.config_path, overrides or [], stored=True)
        with tempfile.TemporaryDirectory() as local:
            Path(local, CONFIG).write_bytes(self.store.read(CONFIG) or b"")
            try:
                return load(Path(local, CONFIG), overrides or [], stored=True)
            except ZorayError as error:
                error.what = error.what.replace(local, self.address)
                error.where = error.where and error.where.replace(local, self.address)
                raise

    def write_state(self, state: Mapping[str, Any]) -> None:
        """Write who runs the run and where, or how it ended."""
        self.store.write_state(state)

    def read_state(self) -> dict[str, Any]:
        """Return what `write_state` wrote last, or empty if that is nothing, or damaged."""
        return self.store.read_state()

    def append(self, table: Table, row: Mapping[str, Any]) -> None:
        """Add a row, which has a `step`, to a table of metrics."""
        self.store.append(table_name(table), json.dumps(row) + "\n")

    def rows(self, table: Table) -> Iterator[dict[str, Any]]:
        """Yield the rows of a table by step; of several rows of a step, the last."""
        rows = {int(row["step"]): row for row in self.scan(table)}
        yield from (rows[step] for step in sorted(rows))

    def last(self, table: Table) -> dict[str, Any] | None:
        """Return the row of the latest step, or None if there is none."""
        rows = list(self.scan(table, _LAST_ROWS)) or list(self.scan(table, _TAIL)) or list(self.scan(table))
        return max(reversed(rows), key=lambda row: int(row["step"]), default=None)

    def forget(self, table: Table, after: int) -> None:
        """Remove the rows of steps later than `after`, whose commits were removed, and a row that a crash cut short."""
        self.store.forget(table_name(table), after)

    def set_aside(self) -> Path:
        """Rename the folder before it is deleted: on NFS, a folder with an open file can only be renamed."""
        return FolderStore(self.path).set_aside()

    def scan(self, table: Table, tail: int | None = None) -> Iterator[dict[str, Any]]:
        """Yield the rows as they were written, without holding them; with `tail`, those in the last so many bytes."""
        start = max(0, self.store.size(table_name(table)) - tail) if tail else 0
        whole_lines = islice(self.store.lines(table_name(table), start), 1 if start else 0, None)
        for line in whole_lines:
            with suppress(ValueError):  # a crash cut the line short
                yield json.loads(line)


def new_name(config: RunConfig, stem: str) -> str:
    """Return the name of a new run: `run_name`, or `stem` (the configuration file's) and four hexadecimal digits."""
    if config.run_name:
        return config.run_name
    prefix = re.sub(r"[^A-Za-z0-9._-]+", "-", stem).strip("-.")
    return f"{prefix or 'run'}-{secrets.token_hex(2)}"


def require_writable(path: Path) -> None:
    """Raise a `StorageError` unless this user can write in a folder, or can make it."""
    existing = _nearest_existing(path)
    if not os.access(existing, os.W_OK | os.X_OK, effective_ids=True):
        number = errno.EROFS if os.statvfs(existing).f_flag & os.ST_RDONLY else errno.EACCES
        raise storage_error(OSError(number, os.strerror(number)), path)


def storage_error(error: OSError, folder: Path) -> StorageError:
    """Return the error for a failed write in the folder of a run, with advice for its cause."""
    if error.errno in (errno.EACCES, errno.EPERM):
        path = _nearest_existing(Path(error.filename or folder))
        owner = path.stat()
        user = f"{os.geteuid()}:{os.getegid()}"
        advice = (
            f"{path} belongs to {owner.st_uid}:{owner.st_gid}, and this process runs as {user}. Run `chown -R {user}` "
            "on it as root, or choose another output_dir. On Kubernetes, NFS and hostPath volumes ignore fsGroup"
        )
    elif error.errno == errno.EROFS:
        advice = "mount its volume for writing, or choose another output_dir"
    elif error.errno in (errno.ENOSPC, errno.EDQUOT):
        advice = "make room on its volume"
    else:
        advice = "check that the folder is there and its volume works"
    what = f"The folder of the run cannot be written: {error.strerror or error}."
    return StorageError(what, where=str(folder), advice=advice)


def _nearest_existing(path: Path) -> Path:
    return next(place for place in (path, *path.absolute().parents) if os.path.exists(place))


def table_name(table: Table) -> str:
    return f"metrics/{table}.jsonl"
