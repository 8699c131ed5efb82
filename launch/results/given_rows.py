"""The rows that `predict` is given. The model gets the cells of its inputs; all others only pass through."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from launch.results.predictor import Form
from launch.results.stored import ignore_warning
from launch.results.tables import Chunk, Columns, chunks_of
from zoray.data.readers import columnar
from zoray.data.readers.bad_rows import BadRow
from zoray.data.readers.columns import Warn, clean_name, headings, normalized_name, repeated_column, short
from zoray.data.readers.json_feature import with_json_values
from zoray.data.readers.streams import open_text, suffix
from zoray.data.source import COLUMNAR, Cells, Row, find_column, read_whole_rows, reading
from zoray.errors import ConfigError, DataError, shorten
from zoray.system.files import File
from zoray.system.progress import with_progress

_DELIMITED = (".csv", ".tsv", ".txt")


class Inputs:
    """The forms of rows that a model takes, and the columns in which the user has said that their inputs are.

    Args:
        named: Values of `--column`: `INPUT=NAME`, or the name alone if the model reads one column.

    Raises:
        ConfigError: It is not clear which input a column is.
    """

    def __init__(self, forms: list[Form], named: Sequence[str]) -> None:
        known = {name for form in forms for name in _readable(form)}
        sole = next((form.columns[0] for form in forms if len(form.columns) == 1), None)
        self.forms = forms
        self._named: dict[str, str] = {}
        for text in named:
            name, _, column = text.partition("=")
            if name in known and column:
                self._named[name] = column
            elif sole and len(named) == 1:
                self._named[sole] = text
            else:
                what = f"{short(text)} does not say which input it is. The model reads {', '.join(forms[0].columns)}."
                raise ConfigError(what, where="--column", advice=f"write --column {forms[0].columns[0]}=NAME for each")
        self._possible = [form for form in forms if self._named.keys() <= _readable(form)] or forms

    @property
    def header(self) -> list[str]:
        """Return the names by which a table's header is found."""
        return [self._named.get(name, name) for name in self._possible[0].columns]

    def find(self, names: Collection[str], where: str) -> tuple[Form, dict[str, str]]:
        """Return the form of rows with these columns, and the column of each of its inputs that they have.

        Raises:
            DataError: They lack an input, or have one twice.
        """
        written = [clean_name(getattr(name, "written", name)) for name in names]
        lacked = [column for column in self._named.values() if find_column(names, column) is None]
        for form in () if lacked else self._possible:
            wanted = {name: self._named.get(name, name) for name in _readable(form)}
            if all(find_column(names, wanted[name]) is not None for name in form.columns):
                present = set(map(normalized_name, names))
                taken = set(map(normalized_name, self._named.values()))
                found = {
                    name: column
                    for name, column in wanted.items()
                    if normalized_name(column) in present
                    and (name in self._named or name in form.columns or normalized_name(column) not in taken)
                }
                for column in found.values():
                    if written.count(find_column(names, column) or column) > 1:
                        raise repeated_column(column, where)
                return form, found
        missing = next(column for column in (*lacked, *self.header) if find_column(names, column) is None)
        what = f"There is no column {missing!r}; there are {shorten(list(map(short, names))) or 'none'}."
        needed = self._possible[0].columns
        name = next((name for name in needed if self._named.get(name, name) == missing), needed[0])
        advice = f"Name the column with the model's input: --column {'' if len(needed) == 1 else f'{name}='}NAME."
        if suffix(where) in (*_DELIMITED, ".xlsx", ".xlsm"):
            advice += f" The first line was taken for the header. If it is a row, put a line with {missing} above it."
        raise DataError(what, where=where, advice=advice)


def _readable(form: Form) -> set[str]:
    """Return the columns that the model reads if a row has them."""
    return {*form.columns, *form.optional}


class Given:
    """Rows that can be read several times, and of which few are held at a time.

    Attributes:
        form, count: The form of the rows and their number, once `survey` has read them.
    """

    form: Form
    count = 0

    def __init__(self, name: str, read: Callable[[Warn], Iterator[Cells]]) -> None:
        self.name = name
        self._read = read
        self._inputs: Mapping[str, str] = {}

    def survey(self, inputs: Inputs, columns: Columns, warn: Warn) -> None:
        """Read the rows for the first time, and add their columns to those of the result.

        Raises:
            DataError: There are none that can be read, or they lack the model's input.
        """
        names: dict[str, None] = {}
        errors: list[DataError] = []
        good = 0
        for chunk in chunks_of(with_progress(self._read(warn), f"reading {self.name}")):
            columns.add_rows(chunk)
            self.count += len(chunk)
            for row in chunk:
                if isinstance(row, BadRow):
                    errors = errors or [row.error]
                else:
                    names.update(dict.fromkeys(row))
                    good += 1
        if errors and not good:
            raise errors[0]
        self._find_inputs(inputs, names)

    def inputs(self) -> Iterator[Row]:
        """Yield what the model gets of each row."""
        for number, row in enumerate(self._input_rows(), start=1):
            cells: Cells = BadRow(row.error) if isinstance(row, BadRow) else dict.fromkeys(self.form.columns)
            for name, column in self._inputs.items():
                if (found := find_column(row, column)) is not None:
                    cells[name] = row[found]
            yield cells, f"{self.name}, row {number}"

    def chunks(self, keeps_types: bool) -> Iterator[Chunk]:
        """Yield the whole rows. With `keeps_types`, those of a typed file stay in Arrow's arrays."""
        return iter(chunks_of(self._read(ignore_warning)))

    def _input_rows(self) -> Iterator[Cells]:
        return self._read(ignore_warning)

    def _find_inputs(self, inputs: Inputs, names: Collection[str]) -> None:
        if not self.count:
            advice = "The first line of a table is its header, and the rows are below it."
            raise DataError("There are no rows.", where=self.name, advice=advice)
        self.form, self._inputs = inputs.find(names, self.name)


class _Columnar(Given):
    """The rows of a Parquet or Arrow file. Only the model's inputs become Python's values, unless text is written."""

    def __init__(self, file: File) -> None:
        super().__init__(file.path, self._rows)
        self._file = file
        with reading(file):
            self._schema = columnar.schema_of(file.path)
        names = self._schema.names
        self._names: list[str] = names if len(set(names)) == len(names) else headings(names)

    def survey(self, inputs: Inputs, columns: Columns, warn: Warn) -> None:
        columns.add_schema(self._schema, self._names)
        self.count = sum(map(len, self._batches()))
        self._find_inputs(inputs, self._names)

    def chunks(self, keeps_types: bool) -> Iterator[Chunk]:
        return self._batches() if keeps_types else super().chunks(keeps_types)

    def _batches(self) -> Iterator[Any]:
        with reading(self._file):
            for batch in columnar.read_batches(self.name):
                yield pa.RecordBatch.from_arrays(batch.columns, names=self._names)

    def _rows(self, warn: Warn) -> Iterator[Cells]:
        with reading(self._file):
            rows = (row for batch in self._batches() for row in columnar.as_printed(batch).to_pylist())
            yield from with_json_values(rows, self.name)

    def _input_rows(self) -> Iterator[Cells]:
        wanted = [name for column in self._inputs.values() if (name := find_column(self._names, column)) is not None]
        with reading(self._file):
            yield from with_json_values(columnar.read_columnar(self.name, wanted, ignore_warning), self.name)


def of_file(file: File, inputs: Inputs) -> Given:
    """Return the rows of a file in any format that training reads."""
    if suffix(file.path) in COLUMNAR:
        return _Columnar(file)
    return Given(file.path, lambda warn: read_whole_rows(file, inputs.header, inputs.forms[0].task.classifies, warn))


def of_program(given: list[Any], inputs: Inputs) -> Given:
    """Return the rows of a list. A text stands for a row's only column."""
    sole = inputs.header[0] if len(inputs.header) == 1 else None
    rows: list[Cells] = []
    for number, row in enumerate(given, start=1):
        if isinstance(row, str) and sole:
            row = {sole: row}
        elif not isinstance(row, dict):
            what = f"The row is {short(row)}, and not a dict of its columns."
            row = BadRow(DataError(what, where=f"rows, row {number}"))
        rows.append(row)
    return Given("rows", lambda _: iter(rows))


def has_byte_order_mark(file: File) -> bool:
    """Return whether a table begins with the mark by which Excel knows its encoding."""
    if suffix(file.path) not in _DELIMITED:
        return False
    with reading(file), open_text(file.path, newline="") as text:
        return text.encoding != "utf-8"
