"""The folder of a run. A bucket holds the same, in another layout (docs/formats.md).

.id              a random ID, which marks the folder as a run's
config.yaml      the configuration as resolved; a compacted run has it again in config.spare.yaml
ledger/          the commits: the run itself. Once it is compacted, floor/ has the snapshots in their place
core.safetensors the scale of a linear probe, or what adapters take from the data
metrics/         the tables steps, evaluations, digests, checks, scaling and events: NAME.jsonl, one JSON object a line
snapshots/       step-N/: weights at a step, to shorten replay; `snapshot_dir` puts them elsewhere
inputs/          the tokenizer, the adapter that the run continues, uploads, and the objects given to `zoray.train`
data/            for a run of an earlier release: the digests of its data as today's code reads them
log.txt          what happened, in words
metric.json      with a task class of the user's: the name and the sign of its metric
state.json       who runs it and where, or how it ended
handover.json    while a job runs: what a coordinator leaves for its successor
token            lets its owner scale and stop the run
tensorboard/     event files, if `report_to` asks for them
trackers/        the run's id in W&B and MLflow
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from zoray.errors import ConfigError, LedgerError, RunError
from zoray.ledger.evaluation import Metric
from zoray.ledger.log import Ledger
from zoray.ledger.store import open_store
from zoray.ledger.store.base import CONFIG, LOG, TOKEN
from zoray.ledger.store.base import StorageError as StorageError
from zoray.ledger.store.base import storage_error as storage_error
from zoray.ledger.store.folder import FolderStore
from zoray.ledger.store.salvage import open_salvaged
from zoray.masking import mask_values, unmistakable_secrets
from zoray.run.upgrade import todays_config, todays_header
from zoray.run_file.uploads import with_texts
from zoray.system import strict_json
from zoray.system.files import absolute, is_uri, resolved

if TYPE_CHECKING:
    # Importing it takes longer than `zoray status` does otherwise.
    from zoray.run_file.yaml12 import Document
    from zoray.schema import RunConfig

_log = logging.getLogger(__name__)

_METRIC = "metric.json"

TRAINABLE_FILE = "core.safetensors"
SPARE_CONFIG = "config.spare.yaml"
_TAIL = 1 << 20
"""Bytes at the end of a table that are read for its latest rows: it may have a million."""

_LAST_ROWS = 1 << 14

_DRAWS = 20
"""Number of names that are tried for a new run: an earlier one may have drawn the same digits."""

Table = Literal["steps", "evaluations", "digests", "scaling", "events", "checks"]

_COLUMNS = {"digests": ("step", "digest"), "evaluations": ("step",), "steps": ("step",)}
"""The columns without which a row is damaged."""

_OF_EVALUATION = {"loss", "standard_error", "loss_sum", "square_sum", "part_losses", "metric_sums"}
"""The columns of an evaluation with numbers that may not be finite."""


class RunFolder:
    """The files of one run. `create` makes a new run, `find` opens one that exists.

    Attributes:
        address: Path or URI of the run: `output_dir`, a slash, and its `name`.
        config_name: Name of the file from which the configuration is read.
        path, config_path, ledger, snapshots, log, token_path: Paths of the folder, and of the files that this
            module's docstring lists. A run in a bucket does not have these attributes.
    """

    def __init__(self, path: Path | str) -> None:
        self.store = open_store(path)
        if isinstance(self.store, FolderStore):
            self.path = self.store.path
            self.config_path = self.path / CONFIG
            self.ledger = self.path / "ledger"
            self.snapshots = self.path / "snapshots"
            self.log = self.path / LOG
            self.token_path = self.path / TOKEN
        self.config_name = CONFIG
        self._salvages = False
        self._damaged_tables: set[Table] = set()
        self.address = self.store.address
        self.output_dir, self.name = os.path.split(self.address)

    @property
    def reference(self) -> str:
        """Return what to call the run in a command: its name if the command would find it, otherwise its address."""
        is_found = self.output_dir == os.path.abspath("runs") and not os.path.exists(os.path.join(self.name, CONFIG))
        return self.name if is_found else self.address

    def is_at(self, address: str) -> bool:
        """Return whether a path or URI leads to this run, also through links or another mount of its disk."""
        with suppress(OSError):
            return address == self.address or os.path.samefile(address, self.address)
        return False

    @staticmethod
    def at(place: str, name: str = "") -> RunFolder:
        """Return the run at a path or URI, or the one called `name` in it, whether or not it exists."""
        return RunFolder(os.path.join(absolute(place), name))

    @staticmethod
    def create(config: RunConfig, stem: str) -> RunFolder:
        """Create a new folder under `output_dir`, named `run_name`, or `stem` and four hexadecimal digits.

        Raises:
            RunError: A folder of that name exists.
            StorageError: It cannot be made.
        """
        from zoray.run_file.load import dump

        for _ in range(1 if config.run_name else _DRAWS):
            folder = RunFolder.at(config.output_dir, new_name(config, stem))
            try:
                if folder.store.make(dump(config).encode()):
                    return folder
            except OSError as error:
                raise storage_error(error, folder.path) from error
        if not (folder.store.has_ledger() or folder.store.proof()):
            what = f"The folder {folder.name} exists already, and is no run of Zoray's."
            raise RunError(what, where=folder.address, advice="choose another run_name or output_dir")
        advice = f"continue it with `zoray resume {folder.reference}`, or choose another run_name"
        raise RunError(f"The run {folder.name} exists already.", where=folder.address, advice=advice)

    @staticmethod
    def meant_by(run: str, output_dir: str = "runs", to_change: bool = False) -> RunFolder:
        """Return the run that a command's argument means, whether or not it exists.

        A URI, and a path that begins with `/`, `~`, `./` or `../`, mean only that place. Anything else may be below
        `output_dir` or below the working directory. An `output_dir` other than the default decides.

        Args:
            to_change: Whether the command deletes or overwrites, and so must not choose between two runs.

        Raises:
            RunError: It would have to.
        """
        here = RunFolder.at(os.path.realpath(run) if Path(run).name == ".." and not is_uri(run) else run)
        is_name = "/" not in run.rstrip("/")
        if is_uri(run) or re.match(r"~|\.{0,2}(/|$)", run) or (is_uri(output_dir) and not is_name):
            return here
        below = RunFolder.at(output_dir, run.rstrip("/"))
        if not here._is_run():
            return below if is_name or below._is_run() else here
        if here.is_at(below.address):
            return here
        is_given = output_dir != "runs"
        if not below._is_run():
            is_outside = not Path(resolved(here.address)).is_relative_to(resolved(output_dir))
            return below if is_given and (is_name or (to_change and is_outside)) else here
        if to_change:
            what = f"{run} could mean two runs: {resolved(here.address)} and {resolved(below.address)}."
            raise RunError(what, advice="give the whole path of the one that you mean")
        return below if is_given else here

    def _is_run(self) -> bool:
        return self.store.has(CONFIG) or self.store.has(SPARE_CONFIG) or self.store.has_ledger()

    @staticmethod
    def find(run: str, output_dir: str = "runs", salvages: bool = False, to_change: bool = False) -> RunFolder:
        """Open the run that is `meant_by` its path, its URI, or its name under `output_dir`.

        Args:
            salvages: Whether a compacted run's spare stands in for a config.yaml that is unreadable or lacks keys,
                and a table in a bucket ends at a damaged object, with a warning.

        Raises:
            RunError: There is no such run, its configuration is missing, or it needs `zoray migrate`.
        """
        folder = RunFolder.meant_by(run, output_dir, to_change)
        folder._salvages = salvages
        if salvages and folder.store.has(SPARE_CONFIG) and folder._needs_spare():
            folder.config_name = SPARE_CONFIG
        if folder.store.has(folder.config_name):
            folder.require_current()
            return folder
        if "ledger" in folder.store.names():
            advice = "copy the configuration it was started with to that place"
            if folder.store.has(SPARE_CONFIG):
                advice = f"copy its {SPARE_CONFIG} to that name"
            raise RunError(f"The run {run} has no config.yaml.", where=folder.address, advice=advice)
        if is_uri(run):
            output_dir = run if folder.output_dir.endswith(":") else folder.output_dir
        known = ", ".join(folder.name for folder in RunFolder.all(output_dir))
        advice = f"give one of: {known}" if known else "start one with `zoray train CONFIG`"
        if not is_uri(output_dir) and "ZORAY_ADDRESS" not in os.environ:  # a job on the head has it
            advice += "; for a run on a cluster, add --address HEAD:8265"
        raise RunError(f"There is no run {run!r}.", where=RunFolder.at(output_dir).address, advice=advice)

    @staticmethod
    def all(output_dir: str = "runs") -> list[RunFolder]:
        """Return the runs under `output_dir`, by name."""
        return [RunFolder.at(output_dir, name) for name in RunFolder.at(output_dir).store.run_names()]

    def _needs_spare(self) -> bool:
        from zoray.run_file.yaml12 import read_document

        def keys_of(name: str) -> set[str]:
            with suppress(ConfigError), self.store.local_file(name) as path:
                return set(read_document(path).data)
            return set()

        return keys_of(CONFIG) < keys_of(SPARE_CONFIG)

    def snapshots_of(self, config: RunConfig) -> str:
        """Return the path or URI of the run's snapshots."""
        return self.snapshots_in(config.snapshot_dir)

    def snapshots_in(self, snapshot_dir: str | None) -> str:
        """Return the path or URI that the run's snapshots have with this value of the key."""
        if snapshot_dir is None:
            return self.store.locate("snapshots")
        # A relative path starts at the folder of the runs, so that every process finds the same one.
        return f"{absolute(snapshot_dir, start=self.output_dir).rstrip('/')}/{self.name}"

    def agreed_digests(self, ledger: Ledger, to_join: bool = False) -> dict[int, tuple[str, bytes]]:
        """Return by step the digest (hex) that replicas agreed on, and the hash of the commit before it.

        The hash is empty below the floor, from where nothing can be replayed.

        Args:
            to_join: Whether to return only the floor and recent steps above it, which a new replica can begin at.
        """
        floor = ledger.floor
        agreed = {}
        for row in self.scan("digests", _TAIL if to_join else None):
            step = int(row["step"])
            if floor and step < floor.step:
                agreed[step] = (str(row["digest"]), b"")
            elif step <= ledger.next_step:
                # See `RunStore.head_column`.
                head = bytes.fromhex(row["head"]) if "head" in row else ledger.hash_before(step)
                agreed[step] = (str(row["digest"]), head)
        if floor:  # the table is not durable, and may lack the best step
            for step, digest in floor.digests.items():
                agreed[step] = (digest, floor.head if step == floor.step else b"")
        return {step: (digest, head) for step, (digest, head) in agreed.items() if head or not to_join}

    def require_ledger(self) -> None:
        """Raise a `RunError` if the run ended before its first step."""
        if not self.store.has_ledger():
            advice = "remove that folder, and start it anew with `zoray train`"
            what = "The run has no ledger: it ended before its first step."
            raise RunError(what, where=self.address, advice=advice)

    def require_current(self) -> None:
        """Raise a `RunError` if the run needs `zoray migrate`."""
        if self.store.needs_migration():
            # Not as advice, which `zoray list` does not show.
            command = f"zoray migrate {self.reference}"
            what = f"The run {self.name} has Zoray's first format: convert it with `{command}`."
            raise RunError(what, where=self.address)

    def write_trainable_file(self, file: bytes) -> None:
        """Write core.safetensors, if the run's trainable has one."""
        if file:
            self.store.write(TRAINABLE_FILE, file)

    def read_trainable_file(self, ledger: Ledger) -> bytes:
        """Return the bytes of core.safetensors, or empty if the run has none.

        Raises:
            RunError: The file is missing, or is not the one that the ledger was made with.
        """
        if "scale" not in ledger.header:
            return b""
        file = self.store.read(TRAINABLE_FILE) or b""
        if sha256(file).hexdigest() != ledger.header.get("scale"):
            advice = "copy the file from where the run was made"
            where = self.store.locate(TRAINABLE_FILE)
            raise RunError("The run's core.safetensors is missing, or was changed.", where=where, advice=advice)
        return file

    def write_config(self, config: RunConfig) -> None:
        """Write the configuration as resolved."""
        from zoray.run_file.load import dump

        content = dump(config).encode()
        self.store.write(CONFIG, content)
        if self.store.has(SPARE_CONFIG):
            self.store.write(SPARE_CONFIG, content)
        if ":" in config.task.kind:
            self.store.write(_METRIC, json.dumps(asdict(config.task.metric)).encode())

    def stored_metric(self) -> Metric | None:
        """Return the metric of a task class of the user's, which commands that show the run do not import."""
        with suppress(ValueError, TypeError, KeyError):
            record = json.loads(self.store.read(_METRIC) or b"")
            return Metric(str(record["name"]), int(record["sign"]))
        return None

    def config(self, overrides: list[str] | None = None) -> RunConfig:
        """Return the run's configuration, with overrides of the form `key=value`."""
        from zoray.run_file.load import from_document

        with self.document() as (document, folder):
            return from_document(document, folder, overrides or [], complete=True)

    @contextmanager
    def document(self) -> Iterator[tuple[Document, Path]]:
        """Yield the run's config.yaml in today's keys, unchecked, and the folder in which its paths start."""
        self.require_current()
        with self.store.local_file(self.config_name) as path:
            yield todays_config(path, self.store), path.resolve().parent

    def open_ledger(self, *, writable: bool = False, quick: bool = False) -> Ledger:
        """Open the ledger as `Ledger.open` does, with its header in today's form."""
        return self._upgraded(self.store.open_ledger(writable=writable, quick=quick))

    def salvaged_ledger(self, committed: int = 0) -> Ledger:
        """Open the ledger as `open_salvaged` does, with its header in today's form."""
        return self._upgraded(open_salvaged(self.store, committed))

    def _upgraded(self, ledger: Ledger) -> Ledger:
        try:
            ledger.header = todays_header(ledger.header, self.store)
        except BaseException:
            ledger.close()
            raise
        return ledger

    def write_state(self, state: Mapping[str, Any]) -> None:
        """Write who runs the run and where, or how it ended."""
        self.store.write_state(_masked(state))

    def read_state(self) -> dict[str, Any]:
        """Return what `write_state` wrote last, or empty if that is nothing, or damaged."""
        try:
            return self.store.read_state()
        except LedgerError as error:  # a bucket keeps the state in its manifest
            if not self._salvages or isinstance(error, StorageError):
                raise
            return {}

    def append(self, table: Table, row: Mapping[str, Any]) -> None:
        """Add a row, which has a `step`, to a table of metrics. A number that is not finite is stored as null."""
        self.store.append(table_name(table), strict_json.dumps(_masked(row)) + "\n")

    def rows(self, table: Table) -> Iterator[dict[str, Any]]:
        """Yield the rows of a table by step; of several rows of a step, the last.

        An evaluation on the data of the latest one comes before those on other data.
        """
        rows = {int(row["step"]): row for row in self.scan(table)}
        if table == "evaluations" and rows and (data := rows[max(rows)].get("data")):
            rows |= {int(row["step"]): row for row in self.scan(table) if row.get("data") == data}
        yield from (rows[step] for step in sorted(rows))

    def last(self, table: Table) -> dict[str, Any] | None:
        """Return the row of the latest step, or None if there is none."""
        rows = list(self.scan(table, _LAST_ROWS)) or list(self.scan(table, _TAIL)) or list(self.scan(table))
        return max(reversed(rows), key=lambda row: int(row["step"]), default=None)

    def forget(self, table: Table, after: int) -> None:
        """Remove the rows of steps later than `after`, whose commits were removed, and a row that a crash cut short."""
        self.store.forget(table_name(table), after)

    def scan(self, table: Table, tail: int | None = None) -> Iterator[dict[str, Any]]:
        """Yield the rows as they were written, one at a time: all, or those in the last `tail` bytes."""
        start = max(0, self.store.size(table_name(table)) - tail) if tail else 0
        whole_lines = islice(self.lines(table, start), 1 if start else 0, None)
        for line in whole_lines:
            with suppress(ValueError):  # a crash cut the line short
                yield read_row(table, line)

    def lines(self, table: Table, start: int = 0) -> Iterator[bytes]:
        """Yield the lines of a table from a byte on."""
        try:
            yield from self.store.lines(table_name(table), start)
        except LedgerError as error:
            if not self._salvages or isinstance(error, StorageError):  # an outage is no damage
                raise
            if table not in self._damaged_tables:
                _log.warning("rows of %s are left out: %s is missing or damaged", table_name(table), error.where)
            self._damaged_tables.add(table)

    def sample(self, table: Table) -> Iterator[dict[str, Any]]:
        """Yield the latest rows of a table, after a few thousand that are evenly spread over the earlier ones."""
        left = self.store.size(table_name(table))
        stride = 1 + left // (2 * _TAIL)
        for number, line in enumerate(self.store.lines(table_name(table))):
            left -= len(line)
            if number % stride == 0 or left < _TAIL:
                with suppress(ValueError):
                    yield read_row(table, line)


def new_name(config: RunConfig, stem: str) -> str:
    """Return the name of a new run: `run_name`, or `stem` (the configuration file's) and four hexadecimal digits."""
    if config.run_name:
        return config.run_name
    prefix = re.sub(r"[^A-Za-z0-9._-]+", "-", stem).strip("-.")
    return f"{prefix or 'run'}-{secrets.token_hex(2)}"


def table_name(table: Table) -> str:
    """Return the name of a table's text in a store."""
    return f"metrics/{table}.jsonl"


def read_row(table: Table, line: bytes) -> dict[str, Any]:
    """Parse a line of a table, or raise a `ValueError`. A figure that is stored as null is NaN again."""
    row = json.loads(line)
    if not isinstance(row, dict) or any(column not in row for column in _COLUMNS.get(table, ())):
        raise ValueError(f"the line is no row of {table}")
    if b"null" not in line:
        return row
    return _with_nan(row) if table == "steps" else _evaluation_with_nan(row) if table == "evaluations" else row


def _evaluation_with_nan(row: dict[str, Any]) -> dict[str, Any]:
    """Leave the nulls that stand for a score that is not known."""
    row |= _with_nan({name: row[name] for name in row.keys() & _OF_EVALUATION})
    if isinstance(sites := row.get("sites"), dict):
        row["sites"] = {name: _evaluation_with_nan(site) for name, site in sites.items()}
    return row


def _with_nan(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _with_nan(inner) for name, inner in value.items()}
    return list(map(_with_nan, value)) if isinstance(value, list) else math.nan if value is None else value


def _masked(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record without the environment's secrets, which an error or the reply of a tool may repeat."""
    secrets = unmistakable_secrets().values()
    return with_texts(json.loads(json.dumps(record)), lambda text: mask_values(text, secrets)) if secrets else record
