"""Reads the folder of a run from before release 0.2.0. Nothing here writes to it.

Its `commits.bin` is framed and chained as today's, with other contents:

    "ZORAYLG1" | u32 length of the JSON | u32 crc32 | JSON | sha256 of all before | records
    record: u32 length | u32 crc32 | u64 step | f32 eta | f32 decay | f32 loss | u8 form | u32 terms | terms | sha256

A term is a coefficient for the direction (step, index). Form 0 has an i8 for each direction of the record's own step.
Form 1 has (u64 step, u32 index, i8) each. Form 2 has u8 notes | f32 each | u8 ranges | (u64 step, u32 first index,
u32 length) each | an i8 for each term.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import SafetensorError, safe_open

from zoray.errors import LedgerError, RunError, reason
from zoray.ledger.commits import HASH_SIZE, HEADER_SIZE, check_hash, read_header
from zoray.run_file.yaml12 import Document, read_document
from zoray.spsa.directions import Layout
from zoray.spsa.update.digest import tensor_digest
from zoray.system import files as stores

_MAGIC = b"ZORAYLG1"
_START = struct.Struct("<8sII")
_FIELDS = struct.Struct("<fffBI")
_TERM = struct.Struct("<QIb")
_RANGE = struct.Struct("<QII")


class OldCommit(NamedTuple):
    """One step. `coefficients` is None if it also moves along directions of earlier steps, as with momentum."""

    eta: float
    decay: float
    loss: float
    coefficients: tuple[int, ...] | None


class Snapshot(NamedTuple):
    """The trained weights at a step, flat, by the names of their parameters."""

    step: int
    weights: dict[str, torch.Tensor]


class OldRun:
    """An old run, with its ledger checked.

    Attributes:
        path: The run's folder. Metrics have the same names as today.
        document: Its config.yaml.
        header, commits: The contents of its ledger, up to the first damaged record.
        digests: The digests (hex) of the weights that its replicas agreed on, by step.
        damage: A sentence for each part that was found damaged, and left out.

    Raises:
        RunError: It is of today's format.
        LedgerError: The header of its ledger is damaged.
    """

    def __init__(self, path: Path, digests: dict[int, str]) -> None:
        self.path = path
        self.damage: list[str] = []
        self.commits: list[OldCommit] = []
        self.header = self._read_ledger(path / "ledger" / "commits.bin")
        self.document: Document = read_document(path / "config.yaml")
        self.digests = digests
        last = max(self.digests, default=0)
        if last > len(self.commits) and not self.damage:
            self.damage.append(f"The ledger ends at step {len(self.commits)}, but the run had reached step {last}.")

    def has_directions_of(self, layout: Layout) -> bool:
        """Return whether the run's directions were today's.

        They were if the same parameters own the same bits, and all are signs.
        """
        specs = [asdict(spec) for spec in layout.specs]
        for spec in specs:
            spec["rank"] = int(spec.pop("factored"))
        description = json.dumps([self.header["mathematics"]["direction.kind"], *specs], sort_keys=True)
        return bool(hashlib.sha256(description.encode()).hexdigest()[:32] == self.header["identity"]["layout"])

    @contextmanager
    def newest_snapshot(self) -> Iterator[Snapshot | None]:
        """Yield the newest snapshot whose weights are those that the replicas agreed on.

        Others are noted in `damage`.
        """
        parent = self.document.data.get("snapshot_dir")
        if parent and not stores.is_uri(parent):
            parent = str(self.path.parent / parent)
        place = f"{parent.rstrip('/')}/{self.path.name}" if parent else str(self.path / "snapshots")
        numbers = (name.removeprefix("step-") for name in stores.list_names(place))
        for step in sorted((int(number) for number in numbers if number.isdecimal()), reverse=True):
            with stores.local_folder(f"{place}/step-{step}") as local:
                try:
                    weights = self._read_snapshot(local, step)
                except (OSError, ValueError, KeyError, SafetensorError) as error:
                    self.damage.append(f"The snapshot of step {step} cannot be used: {reason(error)}.")
                    continue
                yield Snapshot(step, weights)
                return
        yield None

    def _read_snapshot(self, folder: Path, step: int) -> dict[str, torch.Tensor]:
        about = json.loads((folder / "snapshot.json").read_text())
        if about["run"] != hashlib.sha256(json.dumps(self.header, sort_keys=True).encode()).hexdigest()[:32]:
            raise ValueError("it belongs to another run")
        # A sharded replica wrote a file for each process, with the index at which each flat part begins.
        parts: dict[str, dict[int, torch.Tensor]] = defaultdict(dict)
        for path in folder.glob("*.safetensors"):
            file: Any = safe_open(path, framework="pt")
            starts = json.loads((file.metadata() or {}).get("starts", "{}"))
            for name in file.keys():  # noqa: SIM118
                values = file.get_tensor(name)
                if values.numel():
                    parts[name][starts.get(name, 0)] = values.view(-1)
        weights = {name: torch.cat([shards[start] for start in sorted(shards)]) for name, shards in parts.items()}
        digest = f"{sum(tensor_digest(name, values) for name, values in weights.items()) % 2**64:016x}"
        expected = self.digests.get(step, about["digest"])
        if digest != expected:
            raise ValueError(f"its digest is {digest}, not {expected}")
        return weights

    def _read_ledger(self, path: Path) -> dict[str, Any]:
        with path.open("rb") as file:
            start = file.read(_START.size)
            if start.startswith(b"ZORAYLG") and not start.startswith(_MAGIC):
                advice = "use it as it is"
                raise RunError(f"{self.path.name} needs no migration.", where=str(self.path), advice=advice)
            data = start + file.read()
        end = _START.size + _START.unpack(start.ljust(_START.size))[1]
        previous = hashlib.sha256(data[:end]).digest()
        if previous != data[end : end + HASH_SIZE]:
            raise LedgerError("The header is damaged.", where=str(path), advice="restore the file from a copy")
        offset = end + HASH_SIZE
        while offset < len(data):
            try:
                length, step = read_header(data[offset : offset + HEADER_SIZE])
                record = data[offset : offset + length]
                previous = check_hash(record, previous)
            except LedgerError as error:
                self.damage.append(f"The ledger is damaged from step {len(self.commits)} on: {error.what}.")
                break
            self.commits.append(_decode(record, step))
            offset += length
        header: dict[str, Any] = json.loads(data[_START.size : end])
        return header


def _decode(record: bytes, step: int) -> OldCommit:
    eta, decay, loss, form, count = _FIELDS.unpack_from(record, HEADER_SIZE)
    packed = record[HEADER_SIZE + _FIELDS.size : -HASH_SIZE]
    own = [(step, index) for index in range(count)]
    if form == 1:
        terms = list(_TERM.iter_unpack(packed))
        addresses = [term[:2] for term in terms]
        coefficients = tuple(term[2] for term in terms)
    else:
        coefficients = struct.unpack(f"<{count}b", packed[len(packed) - count :])
        addresses = own
        if form == 2:
            ranges_start = 1 + 4 * packed[0] + 1  # after the count of notes, the notes, and the count of ranges
            ranges = _RANGE.iter_unpack(packed[ranges_start : len(packed) - count])
            addresses = [(of_step, first + index) for of_step, first, length in ranges for index in range(length)]
    return OldCommit(eta, decay, loss, coefficients if addresses == own else None)
