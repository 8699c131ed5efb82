"""`zoray predict` and `Run.predict`: rows with their columns, and with what a run's model says of each."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import PurePosixPath
from typing import Any

import pyarrow as pa

from launch._internal.results import tables
from launch._internal.results.predictor import Form, Predictor, forms_of
from launch._internal.results.stored import open_run, require_step
from launch._internal.stored.result_files import require_new_table
from launch._internal.terminal.console import plain_console
from launch._internal.terminal.outcome import step_to_load
from zoray._core.data.readers.bad_rows import BadRow
from zoray._core.data.readers.columns import short
from zoray._core.data.source import Cells, Row, arrow_types, find_column, find_files, read_whole_rows
from zoray._core.system import files
from zoray._core.system.progress import printing_progress, with_progress
from zoray._upload_names import with_submitted_names
from zoray.errors import DataError, RunError, reason, shorten


def predict(run: str, file: str, to: str, step: int | None, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Write the rows of a data set to a new file, each with its prediction. The file appears whole or not at all.

    Raises:
        RunError: The file exists, or cannot be written.
        DataError: The data cannot be read, or no row can be predicted.
    """
    to = files.expanded(to)
    require_new_table(to)
    job = _Job(run, output_dir, overrides, step)
    job.read(file)
    started = time.monotonic()
    parent, name = os.path.split(to)
    try:
        with files.new_files(parent or ".") as staging:
            tables.WRITERS[PurePosixPath(name).suffix.lower()](staging / name, job.types, job.rows())
            require_new_table(to)
    except (OSError, pa.ArrowException) as error:
        advice = getattr(error, "advice", "name a place with room") if isinstance(error, OSError) else "try .jsonl"
        raise RunError(f"The predictions cannot be written: {reason(error)}.", where=to, advice=advice) from error
    added = f"{'columns' if len(job.added) > 1 else 'column'} {' and '.join(job.added)}"
    seconds = time.monotonic() - started
    plain_console().print(f"{job.count:,} rows with the {added}, by step {job.step}, in {seconds:.0f} s: {to}")


def predict_rows(run: str, rows: str | list[Any], step: int | None, overrides: Sequence[str]) -> list[Cells]:
    """Return the rows of a data set or of a list, each with its prediction. A text stands for a row's only column."""
    job = _Job(run, "runs", overrides, step)
    if isinstance(rows, str):
        job.read(rows)
    elif rows:
        job.take(rows)
    return list(job.rows()) if rows else []


class _Job:
    """Goes through rows twice: first to find their columns and their number, and then with the model.

    Attributes:
        types: The columns of the result.
        added: The names of those that the rows lack.
    """

    def __init__(self, run: str, output_dir: str, overrides: Sequence[str], step: int | None) -> None:
        self._run = folder, config, ledger = open_run(run, output_dir, overrides=overrides)
        step = step_to_load(folder, config, ledger.next_step, step, ledger.floor)
        require_step(ledger, step)
        self.step = ledger.next_step if step is None else step
        self._forms = forms_of(folder, config, ledger)
        self._sources: list[tuple[Form, Callable[[], Iterable[Row]]]] = []
        self.types: dict[str, Any] = {}
        self.added: list[str] = []
        self.count = 0

    def read(self, path: str) -> None:
        """Take the rows of a file, a folder, a pattern or a data set of the hub."""
        first = self._forms[0]
        data_files = find_files(path, warn=_warn)
        for file in data_files:

            def rows(warn: Callable[[str], None] = lambda _: None, file: files.File = file) -> Iterator[Row]:
                return read_whole_rows(file, first.columns, first.task.classifies, warn)

            self._add(file.path, rows(_warn), rows)
        if len(data_files) == 1:
            self.types |= arrow_types(data_files[0])
        self._add_columns()

    def take(self, given: list[Any]) -> None:
        """Take the rows of a program."""
        names = self._forms[0].columns
        rows: list[Row] = []
        for number, row in enumerate(given, start=1):
            place = f"rows, row {number}"
            if isinstance(row, str) and len(names) == 1:
                row = {names[0]: row}
            elif not isinstance(row, dict):
                row = BadRow(DataError(f"The row is {short(row)}, and not a dict of its columns.", where=place))
            rows.append((row, place))
        self._add("rows", rows, lambda: rows)
        self._add_columns()

    def _add(self, name: str, rows: Iterable[Row], again: Callable[[], Iterable[Row]]) -> None:
        names: set[str] = set()
        before = self.count
        with printing_progress(is_hidden=False):
            for chunk in tables.chunks_of(cells for cells, _ in with_progress(rows, f"reading {name}")):
                tables.widen(self.types, chunk)
                names.update(*chunk)
                self.count += len(chunk)
        if self.count == before:
            raise DataError("There are no rows.", where=name, advice="A table begins with the names of its columns.")
        self._sources.append((self._form_for(sorted(names), name), again))

    def _form_for(self, names: Collection[str], where: str) -> Form:
        form = next((form for form in self._forms if form.fits(names)), None)
        if form is None:
            missing = next(name for name in self._forms[0].columns if find_column(names, name) is None)
            what = f"There is no column {missing!r}; there are {shorten(list(map(short, names))) or 'none'}."
            raise DataError(what, where=with_submitted_names(where), advice=f"Rename the model's input to {missing}.")
        return form

    def _add_columns(self) -> None:
        form, _ = self._sources[0]
        if any((other.kind == "completion") != (form.kind == "completion") for other, _ in self._sources):
            raise DataError("Some files have choices, and others only prompts.", advice="Predict each kind by itself.")
        label = pa.string() if form.task.classifies else pa.int64()
        added = {"prediction": label, "probability": pa.float64()}
        if form.kind == "completion":
            added = {"completion": pa.string()}
        elif getattr(form.task, "multi_label", False):
            added = {name: pa.list_(kind) for name, kind in added.items()}
        while not added.keys().isdisjoint(name.lower() for name in self.types):
            added = {f"model_{name}": kind for name, kind in added.items()}
        self.added = list(added)
        self.types |= added

    def rows(self) -> Iterator[Cells]:
        """Yield the rows of the result. One without a prediction is named in a warning, and gets nulls."""
        predictor = Predictor(*self._run, self.step)
        results = (result for form, rows in self._sources for result in predictor.predict(form, rows()))
        counts = Counter[bool]()
        with printing_progress(is_hidden=False):
            for (cells, _), result in with_progress(results, "predicting", share=lambda done: done / self.count):
                counts[isinstance(result, DataError)] += 1
                if isinstance(result, DataError):
                    _warn(f"{result.where}: {result.what} The row has no {self.added[0]}.")
                    yield cells | dict.fromkeys(self.added)
                else:
                    yield cells | dict(zip(self.added, result, strict=False))
        if not counts[False]:
            raise DataError("No row can be predicted.", advice="The warnings above say why.")
        if counts[True]:
            _warn(f"{counts[True]:,} of {counts.total():,} rows have no {self.added[0]}")


def _warn(text: str) -> None:
    plain_console(stderr=True).print(f"warning: {with_submitted_names(text)}", emoji=False)
