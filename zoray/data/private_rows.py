"""Rows that must not leave their machine: those of sites and of private runs. It needs no torch.

In a private run, each training row becomes one example, and passes the checks without which epsilon fails.
"""

from __future__ import annotations

import hashlib
import json
import os
import struct
from collections import defaultdict
from collections.abc import Iterator
from copy import deepcopy
from functools import cached_property, partial
from itertools import combinations
from typing import Any

from zoray.data import DataConfig
from zoray.data.encoders.base import Encoder
from zoray.data.forms import files_by_form
from zoray.data.held_out import spelled, spelled_cells
from zoray.data.parallel import Encode
from zoray.data.readers.columns import Warn, short
from zoray.data.readers.streams import suffix
from zoray.data.source import CONTINUED, Cells, Row, find_column, find_files, read_rows
from zoray.data.split import Split
from zoray.data.tokens import Example
from zoray.errors import DataError, ModelError, shorten
from zoray.ledger.header import Prompting
from zoray.privacy.rows import HASH_BYTES, RowHashes
from zoray.schema.sites import data_section
from zoray.system.files import File, resolved, shown
from zoray.system.progress import with_progress


def make_split(config: DataConfig, warn: Warn, held_out: bool = False) -> Split:
    """Return the split of a run's training rows, or of its held-out ones."""
    if config.privacy and not held_out:
        return PrivateSplit(config, warn, config.privacy.unit)
    return HiddenSplit(config, warn, held_out) if config.hides_data else Split(config, warn, held_out)


class HiddenSplit(Split):
    """Rows that show neither in the ledger's header nor to other users of the machine's cache."""

    cache_folder = f"tokenized-{os.getuid()}"
    cache_mode = 0o700

    def prompting(self, encoder: Encoder[Any], variables: dict[str, Any] | None) -> Prompting | None:
        """Record the run file's variables of the chat template, and not those of the rows."""
        configured = getattr(encoder.task, "chat_template_kwargs", None) or {}
        return None if variables is None else super().prompting(encoder, configured)


class PrivateSplit(HiddenSplit):
    """A clip bounds one example. So each row is exactly one, and no row changes how another is encoded.

    Args:
        unit: The column of `privacy.unit`. Examples then have the column `unit`.

    Attributes:
        known_rows: The result of `audit`, if the rows have been read for it already.
    """

    def __init__(self, config: DataConfig, warn: Warn, unit: str | None) -> None:
        super().__init__(config, warn)
        self._unit = unit
        self.known_rows: PrivateRows | None = None

    @cached_property
    def audit(self) -> PrivateRows:
        """Return what the run's key must know of the rows, and pass on its warnings."""
        rows = self.known_rows or PrivateRows(self._config)
        for warning in rows.warnings:
            self._warn(warning)
        return rows

    @property
    def cache_keys(self) -> dict[str, object]:
        """Keep these examples apart from those of other runs."""
        return {**super().cache_keys, "private": True, **({"unit": self._unit} if self._unit else {})}

    def row_limits(self) -> tuple[None, None]:
        """Tokenize all rows, because a Poisson sample may have any."""
        return None, None

    def rows(self, encoder: Encoder[Any], files: list[File], warn: Warn) -> Iterator[Row]:
        """Yield the rows, and a long `.txt` file as one."""
        rows = super().rows(encoder, files, warn)
        has_prompt = getattr(encoder.task, "prompt", None) is not None  # or else text is packed, and refused
        return whole_rows(rows) if has_prompt else rows

    def encoding(self, encoder: Encoder[Any], encode: Encode) -> Encode:
        """Encode each row by itself."""
        return partial(self._encode_each_alone, encoder, encode)

    def check_label_words(self, distinct: int, total: int) -> None:
        """Refuse a mix, in which one row decides the form of all batches."""
        if 0 < distinct < total:
            what = "Label words that only some prompts tell apart by one token cannot be private."
            raise DataError(what, where="task.prompt", advice="End it with a fixed text.").free_of_data()

    def prompting(self, encoder: Encoder[Any], variables: dict[str, Any] | None) -> Prompting | None:
        """Return the same whether or not any row is a chat, which is a fact of the data."""
        if not (hasattr(encoder.task, "chat_template_kwargs") and encoder.has_template):
            return super().prompting(encoder, variables)
        try:
            return super().prompting(encoder, {})
        except (DataError, ModelError):  # no chat can go through this template
            return None

    def review(self) -> Iterator[str]:
        """Yield the exact counts, and then raise the first fault."""
        yield f"privacy: {self.audit.summary}"
        self.audit.check()

    def _encode_each_alone(self, encoder: Encoder[Any], encode: Encode, rows: Iterator[Row]) -> Iterator[Example]:
        for row in rows:
            examples = list(encode(iter([row])))
            if len(examples) > 1:
                what = "A chat that gives several examples cannot be private, because each would get a clip of its own."
                advice = "Give earlier turns a weight of 0, or name a task.chat_template that does not rewrite them."
                raise DataError(what, where="privacy", advice=advice).free_of_data()
            if examples and list(encoder.finish(iter(deepcopy(examples)))) != examples:
                what = "Packed text cannot be private, because one row would shift all the sequences after it."
                advice = "Give a task.prompt, such as 'Text:', so that each row is an example."
                raise DataError(what, where="privacy", advice=advice).free_of_data()
            for example in examples:
                yield {**example, "unit": _unit_of(row, self._unit)} if self._unit else example


class PrivateRows:
    """Reads all training and held-out rows of a private run once, as they are in the files.

    Rows are compared by their cells, because rows that differ may have equal tokens once they are cut.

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

    def __init__(self, config: DataConfig) -> None:
        assert config.privacy is not None
        self._config = config
        self._unit = config.privacy.unit
        self._section = data_section(config.site)
        self.columns = columns_of(config)
        self.warnings: list[str] = []
        self.faults: list[DataError] = []
        self._units: set[bytes] = set()
        self._rows_with_units = bytearray()

        files = find_files(config.task.train)
        by_file = self._read(files, self._unit)
        self.hashes = RowHashes.joined(by_file.values())
        self.files = RowHashes(b"".join(_hash(rows.digest) for rows in by_file.values() if len(rows) > 1))
        self.units = RowHashes(b"".join(self._units))
        self.digest = (RowHashes(self._rows_with_units) if self._unit else self.hashes).digest
        if not self._unit:  # a unit has one clip, however often its rows are read
            self._find_repeats(files, by_file)
        if config.task.eval is not None:
            self._compare_held_out(self._read(find_files(config.task.eval, held_out=True), None), by_file)

    @property
    def summary(self) -> str:
        """Return a line with the exact counts."""
        units = f" in {len(self.units):,} units of {self._unit!r}" if self._unit else ""
        return f"{len(self.hashes):,} rows{units}, of which {self.hashes.repeated:,} are equal to another one"

    def check(self) -> None:
        """Raise the first of `faults`."""
        if self.faults:
            raise self.faults[0]

    def _read(self, files: list[File], unit: str | None) -> dict[str, RowHashes]:
        """Return the rows of each file by its path, and note their units."""
        by_file: dict[str, bytearray] = defaultdict(bytearray)
        for form, of_form in files_by_form(self._config.task, files):
            needed = form.columns
            optional = form.optional_columns
            rows = read_rows(of_form, needed, bool(optional or unit))
            for cells, place in with_progress(whole_rows(rows), "comparing the rows"):
                row = _hash(*spelled_cells(cells, form))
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
            alike["place", resolved(file.path)].append(file.path)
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
        places = set(map(resolved, training))
        digests = {of_file.digest for of_file in training.values()}
        has_same_file = any(resolved(path) in places or of_file.digest in digests for path, of_file in held_out.items())
        if has_same_file or rows.overlaps(self.hashes):
            what = "The held-out data have rows of the training data, whose exact loss is not private."
            self._refuse(what, "eval", "Name other held-out data, or none.")
        elif shared := rows.found_in(self.hashes):
            self.warnings.append(
                f"{shared:,} of {len(rows):,} held-out rows are training rows too. Their exact scores are published."
            )

    def _refuse(self, what: str, key: str, advice: str) -> None:
        self.faults.append(DataError(what, where=f"{self._section}.{key}", advice=advice).free_of_data())


def columns_of(config: DataConfig) -> list[str]:
    """Return the columns that a task reads, in any of its forms."""
    return sorted({name for form in config.task.forms for name in (*form.columns, *form.optional_columns)})


def whole_rows(rows: Iterator[Row]) -> Iterator[Row]:
    """Join the pieces in which a long `.txt` file is read, so that it is one row."""
    pieces: list[str] = []
    for cells, place in rows:
        if cells.get(CONTINUED):
            pieces.append(cells["text"])
        else:
            yield (cells | {"text": "".join([*pieces, cells["text"]])} if pieces else cells), place
            pieces = []


def _unit_of(row: Row, column: str) -> tuple[int, int]:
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
    if isinstance(cell, list | dict) or not (text := spelled(cell)):
        what = f"The row must belong to one unit, and the cell has {short(cell)}."
        advice = "Write one name or number into the cell, or remove the row."
        raise DataError(what, where=f"{place}, column {column}", advice=advice)
    return _hash(text)


def _hash(*texts: str) -> bytes:
    return hashlib.blake2b(json.dumps(texts).encode(), digest_size=HASH_BYTES).digest()
