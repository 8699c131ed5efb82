"""The rows of a private run as they are in the files: their number, their units, and whether any is read twice.

Rows are compared by their cells, because rows that differ may have equal tokens once they are cut. It needs no torch.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import struct
from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations

from zoray._core.data.forms import files_by_form
from zoray._core.data.readers.columns import short
from zoray._core.data.readers.streams import suffix
from zoray._core.data.source import CONTINUED, Cells, Row, find_column, find_files, read_rows
from zoray._core.files import File, is_uri, shown
from zoray._core.privacy.rows import HASH_BYTES, RowHashes
from zoray._core.schema import RunConfig
from zoray._core.schema.paths import Paths
from zoray.errors import DataError, shorten

_WHOLE_FLOAT = re.compile(r"(-?\d+)\.0+")


class PrivateRows:
    """Reads all training and held-out rows of a private run once.

    Attributes:
        hashes: The training rows, by the columns that the task reads.
        files: A hash of each training file with several rows. Single rows may be equal by chance.
        units: The different values of `privacy.unit`.
        digest: Digest (hex) of the rows and their units, in any order and format.
        columns: The columns that are compared.
        warnings: What the user should know. It has exact counts, so it stays with the data.
        faults: Why epsilon would not hold. They name only files, so they may leave a replica.

    Raises:
        DataError: The data cannot be read, or a row has no unit.
    """

    def __init__(self, config: RunConfig) -> None:
        assert config.privacy is not None
        self._config = config
        self._unit = config.privacy.unit
        self._section = f"sites.{config.site}" if config.site else "task"
        self.columns = sorted({name for form in config.task.forms for name in (*form.columns, *form.optional_columns)})
        self.warnings: list[str] = []
        self.faults: list[DataError] = []
        self._units: set[bytes] = set()
        self._rows_with_units = bytearray()

        files = self._find(config.task.train, held_out=False)
        by_file = self._read(files, self._unit)
        self.hashes = RowHashes.joined(by_file.values())
        self.files = RowHashes(b"".join(_hash(rows.digest) for rows in by_file.values() if len(rows) > 1))
        self.units = RowHashes(b"".join(self._units))
        self.digest = (RowHashes(self._rows_with_units) if self._unit else self.hashes).digest
        if not self._unit:  # a unit has one clip, however often its rows are read
            self._find_repeats(files, by_file)
        if config.task.eval is not None:
            self._compare_held_out(self._read(self._find(config.task.eval, held_out=True), None), by_file)

    @property
    def summary(self) -> str:
        """Return a line with the exact counts."""
        units = f" in {len(self.units):,} units of {self._unit!r}" if self._unit else ""
        return f"{len(self.hashes):,} rows{units}, of which {self.hashes.repeated:,} are equal to another one"

    def check(self) -> None:
        """Raise the first of `faults`."""
        if self.faults:
            raise self.faults[0]

    def _find(self, path: Paths, held_out: bool) -> list[File]:
        return find_files(path, rules=self._config.data_rules, held_out=held_out)

    def _read(self, files: list[File], unit: str | None) -> dict[str, RowHashes]:
        """Return the rows of each file by its path, and note their units."""
        by_file: dict[str, bytearray] = defaultdict(bytearray)
        for form, of_form in files_by_form(self._config.task, files):
            needed = form.columns
            optional = form.optional_columns
            rows = read_rows(of_form, needed, bool(optional or unit), rules=self._config.data_rules)
            for cells, place in whole_rows(rows):
                texts = [_spelled(cells[name]) for name in needed]
                texts += [_spelled(cells.get(find_column(cells, name) or name)) for name in optional]
                row = _hash(*sorted(texts))
                by_file[place.rpartition(", row ")[0]] += row
                if unit:
                    owner = _hash_of_unit(cells, unit, place)
                    self._units.add(owner)
                    self._rows_with_units += _hash(owner.hex(), row.hex())
        return {path: RowHashes(hashes) for path, hashes in by_file.items()}

    def _find_repeats(self, files: list[File], by_file: dict[str, RowHashes]) -> None:
        """Find the files that are read twice, under any name and in any format."""
        alike: dict[tuple[str, str], list[str]] = defaultdict(list)
        for file in files:
            alike["place", _resolved(file.path)].append(file.path)
        for path, rows in by_file.items():
            if len(rows) > 1:
                alike["rows", rows.digest].append(path)
            alike["stem", path.lower().rpartition(suffix(path))[0]].append(path)
        for (kind, _), paths in alike.items():
            if len(paths) < 2:
                continue
            names = shorten([shown(path) for path in paths])
            if kind != "stem" or any(by_file[one].overlaps(by_file[other]) for one, other in combinations(paths, 2)):
                what = f"The same rows are read several times, so epsilon would not hold for them: {names}."
                self._refuse(what, "train", f"Name each file once, in one format, in {self._section}.train.")
            else:
                self.warnings.append(f"{names} have one name, and are all read. No row may be in two of them.")
        if repeated := self.hashes.repeated:
            self.warnings.append(
                f"{repeated:,} of {len(self.hashes):,} training rows are equal to another one. Epsilon holds for each "
                "copy, and not for all together: remove the copies, or name the column of their owner in privacy.unit."
            )

    def _compare_held_out(self, held_out: dict[str, RowHashes], training: dict[str, RowHashes]) -> None:
        rows = RowHashes.joined(held_out.values())
        places = set(map(_resolved, training))
        digests = {of_file.digest for of_file in training.values()}
        has_same_file = any(
            _resolved(path) in places or of_file.digest in digests for path, of_file in held_out.items()
        )
        if has_same_file or rows.overlaps(self.hashes):
            what = "The held-out data have rows of the training data, whose exact loss is not private."
            self._refuse(what, "eval", "Name other held-out data, or none.")
        elif shared := rows.found_in(self.hashes):
            self.warnings.append(
                f"{shared:,} of {len(rows):,} held-out rows are training rows too. Their exact scores are published."
            )

    def _refuse(self, what: str, key: str, advice: str) -> None:
        self.faults.append(DataError(what, where=f"{self._section}.{key}", advice=advice).free_of_data())


def whole_rows(rows: Iterator[Row]) -> Iterator[Row]:
    """Join the pieces in which a long `.txt` file is read, so that it is one row."""
    pieces: list[str] = []
    for cells, place in rows:
        if cells.get(CONTINUED):
            pieces.append(cells["text"])
        else:
            yield (cells | {"text": "".join([*pieces, cells["text"]])} if pieces else cells), place
            pieces = []


def unit_of(row: Row, column: str) -> tuple[int, int]:
    """Return a hash of a row's unit, as the two int32 that an example can hold."""
    cells, place = row
    high, low = struct.unpack("<ii", _hash_of_unit(cells, column, place))
    return high, low


def _hash_of_unit(cells: Cells, column: str, place: str) -> bytes:
    name = find_column(cells, column)
    if name is None:
        what = f"There is no column {column!r}; there are {', '.join(map(short, cells))}."
        raise DataError(what, where=place, advice="Name a column that all training rows have in privacy.unit.")
    cell = cells[name]
    if isinstance(cell, list | dict) or not (text := _spelled(cell)):
        what = f"The row must belong to one unit, and the cell has {short(cell)}."
        advice = "Write one name or number into the cell, or remove the row."
        raise DataError(what, where=f"{place}, column {column}", advice=advice)
    return _hash(text)


def _spelled(cell: object) -> str:
    """Return a cell as a text that is the same in all formats: 17, 17.0 and " 17" are one value."""
    if isinstance(cell, list | dict):
        return json.dumps(cell, sort_keys=True, default=str)
    text = "" if cell is None else str(cell).strip()
    return match[1] if (match := _WHOLE_FLOAT.fullmatch(text)) else text


def _hash(*texts: str) -> bytes:
    return hashlib.blake2b(json.dumps(texts).encode(), digest_size=HASH_BYTES).digest()


def _resolved(path: str) -> str:
    return path if is_uri(path) else os.path.realpath(path)
