"""`zoray predict` and `Run.predict`: rows with their columns, and with what a run's model says of each."""

from __future__ import annotations

import os
import pickle
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, groupby, islice
from pathlib import PurePosixPath
from tempfile import TemporaryFile
from typing import IO, Any

import pyarrow as pa

from launch.results import given_rows, tables
from launch.results.given_rows import Given, Inputs
from launch.results.held import held_step
from launch.results.predictor import AnyPredictor, Load, Prediction, Predictor, forms_of
from launch.results.stored import open_run
from launch.stored.result_files import require_new_table
from launch.terminal.console import plain_console
from launch.terminal.outcome import step_to_load
from zoray.data.source import Cells, find_files
from zoray.errors import ConfigError, DataError, RunError, reason
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.run.usage.conventions import completion_length
from zoray.schema import RunConfig
from zoray.system import files
from zoray.system.progress import printing_progress, with_progress
from zoray.upload_names import with_submitted_names

_NAMED_ROWS = 50
"""Rows without a prediction that get a warning each. The others are only counted."""


def predict(
    run: str,
    file: str,
    to: str,
    step: int | None,
    output_dir: str,
    overrides: Sequence[str] = (),
    *,
    column: Sequence[str] = (),
    max_new_tokens: int | None = None,
    load: Load = Predictor,
) -> None:
    """Write the rows of a data set to a new file, each with its prediction. The file appears whole or not at all.

    Args:
        column: The columns with the model's inputs, as `Inputs` takes them.

    Raises:
        RunError: The file exists, or cannot be written.
        DataError: The data cannot be read, or no row can be predicted.
    """
    to = files.expanded(to)
    require_new_table(to)
    parent, name = os.path.split(to)
    suffix = PurePosixPath(name).suffix.lower()
    with _opened(run, output_dir, overrides, step, column, tables.Columns(has_types=suffix == ".parquet")) as job:
        job.read(file)
        if suffix in (".csv", ".parquet"):
            job.columns.require_table()
        started = time.monotonic()
        try:
            with files.new_files(parent or ".") as staging, TemporaryFile(dir=staging) as results:
                job.predict(load, max_new_tokens, results)
                changed = tables.WRITERS[suffix](staging / name, job.columns, job.chunks(results))
                require_new_table(to)
        except (OSError, pa.ArrowException) as error:
            advice = getattr(error, "advice", "name a place with room") if isinstance(error, OSError) else "try .jsonl"
            raise RunError(f"The predictions cannot be written: {reason(error)}.", where=to, advice=advice) from error
    if changed:
        cells = f"{changed:,} cells have" if changed > 1 else "1 cell has"
        what = f"{cells} got an apostrophe in front, so that a spreadsheet runs no formula."
        _warn(f"{what} A .jsonl or .parquet file keeps every cell as it is")
    *others, last = job.added.values()
    added = f"columns {', '.join(others)} and {last}" if others else f"column {last}"
    seconds = time.monotonic() - started
    rows = f"{job.count:,} rows" if job.count > 1 else "1 row"
    plain_console().print(f"{rows} with the {added}, by step {job.step}, in {seconds:.0f} s: {to}", emoji=False)


def predict_rows(
    run: str,
    rows: str | list[Any],
    step: int | None,
    overrides: Sequence[str],
    *,
    column: str | dict[str, str] | None = None,
    max_new_tokens: int | None = None,
    load: Load = Predictor,
) -> list[Cells]:
    """Return the rows of a data set or of a list, each with its prediction. A text stands for a row's only column.

    Args:
        column: The column with the model's only input, or the column of each input by the name that the model reads.
    """
    named = [column] if isinstance(column, str) else [f"{name}={own}" for name, own in (column or {}).items()]
    with _opened(run, "runs", overrides, step, named, tables.Columns()) as job, TemporaryFile() as results:
        if isinstance(rows, str):
            job.read(rows)
        elif rows:
            job.add([given_rows.of_program(rows, job.inputs)])
        else:
            return []
        job.predict(load, max_new_tokens, results)
        return [{_plain(name): cell for name, cell in row.items()} for row in tables.joined(job.chunks(results))]


def _plain(name: Any) -> Any:
    return str(name) if isinstance(name, str) else name


@contextmanager
def _opened(
    run: str, output_dir: str, overrides: Sequence[str], step: int | None, named: Sequence[str], columns: tables.Columns
) -> Iterator[_Job]:
    folder, config, ledger = open_run(run, output_dir, overrides=overrides)

    def choose(ledger: Ledger) -> int | None:
        return step_to_load(folder, config, ledger.next_step, step, ledger.floor)

    with held_step(folder, config, ledger, choose) as (held, chosen):
        yield _Job((folder, config, held), chosen, Inputs(forms_of(folder, config, held), named), columns)


class _Job:
    """Goes through rows three times: to find their columns and their number, with the model, and to write them.

    Attributes:
        added: The name of each new column, by the field of `Prediction` that it has.
    """

    def __init__(
        self, run: tuple[RunFolder, RunConfig, Ledger], step: int, inputs: Inputs, columns: tables.Columns
    ) -> None:
        self._run = run
        self._given: list[Given] = []
        self.step = step
        self.inputs = inputs
        self.columns = columns
        self.added: dict[str, str] = {}
        self.count = 0

    def read(self, path: str) -> None:
        """Take the rows of a file, a folder, a pattern or a data set of the hub."""
        data_files = find_files(path, warn=_warn)
        self.add([given_rows.of_file(file, self.inputs) for file in data_files])
        self.columns.has_mark = given_rows.has_byte_order_mark(data_files[0])

    def add(self, given: list[Given]) -> None:
        """Take rows, and name the new columns."""
        self._given = given
        with printing_progress(is_hidden=False):
            for rows in given:
                rows.survey(self.inputs, self.columns, _warn)
                self.count += rows.count
        form = given[0].form
        if any((rows.form.kind == "completion") != (form.kind == "completion") for rows in given):
            raise DataError("Some files have choices, and others only prompts.", advice="Predict each kind by itself.")
        if form.kind == "completion":
            self._add_columns(value=("completion", pa.string()))
            return
        kinds = [pa.string() if form.task.classifies else pa.int64(), pa.float64()]
        label, number = map(pa.list_, kinds) if getattr(form.task, "multi_label", False) else kinds
        self._add_columns(value=("prediction", label), probability=("probability", number))

    def _add_columns(self, **columns: tuple[str, Any]) -> None:
        taken = {str(name).lower() for name in self.columns.types}
        prefix = ""
        while any(prefix + name in taken for name, _ in columns.values()):
            prefix += "model_"
        for field, (name, kind) in columns.items():
            self.added[field] = prefix + name
            self.columns.add(prefix + name, kind)

    def predict(self, load: Load, max_new_tokens: int | None, results: IO[bytes]) -> None:
        """Write each row's `Prediction` to a temporary file. A row without one is named in a warning, and gets None."""
        if max_new_tokens is not None and self._given[0].form.kind != "completion":
            what = "The model generates no text for these rows, so there is nothing to limit."
            raise ConfigError(what, where="--max-new-tokens", advice="leave it out")
        predictor = load(*self._run, self.step)
        counts = Counter[str]()
        advised = set()
        with printing_progress(is_hidden=False):
            answers = self._answers(predictor, max_new_tokens)
            for answer in with_progress(answers, "predicting", share=lambda done: done / self.count):
                counts["all"] += 1
                if isinstance(answer, Prediction):
                    counts.update(input=answer.input_cut, completion=answer.completion_cut)
                    pickle.dump(answer._replace(probabilities=()), results)
                    continue
                pickle.dump(None, results)
                counts["failed"] += 1
                if counts["failed"] <= _NAMED_ROWS:
                    advice = f" {answer.advice}" if answer.advice and answer.advice not in advised else ""
                    _warn(f"{answer.where}: {answer.what} The row has no {self.added['value']}.{advice}")
                    advised.add(answer.advice)
        if counts["all"] != self.count:
            raise _changed()
        if counts["failed"] == self.count:
            raise DataError("No row can be predicted.", advice="The warnings above say why.")
        if counts["failed"]:
            _warn(f"{counts['failed']:,} of {self.count:,} rows have no {self.added['value']}")
        if counts["input"] or counts["completion"]:
            self._add_columns(cut=("cut", pa.string()))
            self._warn_of_cuts(counts, predictor.input_limit(self._given[-1].form), max_new_tokens)

    def _answers(self, predictor: AnyPredictor, max_new_tokens: int | None) -> Iterator[Prediction | DataError]:
        for form, of_form in groupby(self._given, lambda rows: rows.form):
            rows = chain.from_iterable(map(Given.inputs, of_form))
            yield from (answer for _, answer in predictor.predict(form, rows, max_new_tokens))

    def _warn_of_cuts(self, counts: Counter[str], input_limit: str, max_new_tokens: int | None) -> None:
        marked = f"The column {self.added['cut']} marks them"
        if counts["input"]:
            _warn(f"{counts['input']:,} of {self.count:,} rows were cut to {input_limit}. {marked}")
        if counts["completion"]:
            most = max_new_tokens or completion_length(self._given[0].form.task)
            limit = f"{most} tokens, which --max-new-tokens sets, or at " if most else ""
            cut = f"{counts['completion']:,} of {self.count:,} completions were cut"
            _warn(f"{cut} at {limit}the end of the model's context. {marked}")

    def chunks(self, results: IO[bytes]) -> Iterator[tables.Extended]:
        """Yield the rows with what `predict` has written."""
        results.seek(0)
        predictions: Iterator[Prediction | None] = (pickle.load(results) for _ in range(self.count))
        for rows in self._given:
            left = rows.count
            for chunk in rows.chunks(self.columns.has_types):
                left -= len(chunk)
                if left < 0:
                    break
                own = list(islice(predictions, len(chunk)))
                yield chunk, {name: [one and getattr(one, field) for one in own] for field, name in self.added.items()}
            if left:
                raise _changed()


def _changed() -> DataError:
    return DataError("The rows have changed while they were read.", advice="Try again once their file is complete.")


def _warn(text: str) -> None:
    plain_console(stderr=True).print(f"warning: {with_submitted_names(text)}", emoji=False)
