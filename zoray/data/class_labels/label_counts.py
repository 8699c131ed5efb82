"""Counts the rows of each label in the training data. That reads all rows, so the result is kept like the tokens."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from zoray.data.class_labels.label_sets import as_flags, split_labels
from zoray.data.dependencies import of_section
from zoray.data.forms import files_by_form
from zoray.data.labels import label_key
from zoray.data.parts.contents import Shared, local_key
from zoray.data.preparation import current_preparation
from zoray.data.source import find_files, read_rows
from zoray.errors import DataError
from zoray.schema.prompt import label_text
from zoray.schema.tasks.supervised import ClassificationTask
from zoray.system import files as stores
from zoray.system.progress import with_progress

MAX_CLASSES = 1 << 16

_CACHE_VERSION = 2
"""Version of the counts that are stored with runs. Increase it whenever the same files give other counts."""


@dataclass
class LabelCount:
    """A label as the data spell it, the number of its rows, and the place of the first."""

    text: str
    rows: int
    place: str


def count_labels(files: list[stores.File], task: ClassificationTask) -> list[LabelCount]:
    """Return the labels of some files, in the order of their first rows.

    With `task.multi_label`, the rows without a label are counted under the empty text.

    Raises:
        DataError: The files cannot be read or have too many labels, or the cache cannot be written.
    """
    recipe = [_CACHE_VERSION, of_section(task)]
    cached = stores.cache_root() / f"labels-{os.getuid()}" / f"{local_key(files, recipe)}.json"

    def own() -> list[LabelCount]:
        labels = _parsed(cached.read_bytes()) if cached.exists() else None
        if labels is None:
            labels = _count(files, task)
            _write_cache(cached, _as_json(labels))
        return labels

    run = current_preparation().run_for(files)
    if run is None or (cached.exists() and not run.may_write):
        return own()
    shared = Shared(run, files, recipe, lambda: find_files(task.train))
    name = f"{shared.key}.json"
    # A run's counts are not cached: other runs would trust them.
    with run.turn(shared.key, lambda: _parsed(shared.run.read(name))) as labels:
        if labels is None:
            labels = own()
            if shared.may_be_stored():
                run.write(name, _as_json(labels).encode())
        return labels


def _as_json(labels: list[LabelCount]) -> str:
    return json.dumps([asdict(label) for label in labels])


def _parsed(content: bytes | None) -> list[LabelCount] | None:
    with suppress(ValueError, RecursionError):
        return TypeAdapter(list[LabelCount]).validate_python(json.loads(content or b""))
    return None


def _count(files: list[stores.File], task: ClassificationTask) -> list[LabelCount]:
    counts: dict[str, LabelCount] = {}
    for text, place, column in with_progress(_labels(files, task), "counting the labels", "labels"):
        if text not in counts:
            counts[text] = LabelCount(text, 0, f"{place}, column {column}")
            if len(counts) > MAX_CLASSES:
                what = f"There are more than {MAX_CLASSES:,} different labels, such as {text!r:.60}."
                raise DataError(what, where=counts[text].place, advice="Name a column of classes in task.label_column.")
        counts[text].rows += 1
    return list(counts.values())


def _labels(files: list[stores.File], task: ClassificationTask) -> Iterator[tuple[str, str, str]]:
    """Yield each label of each row, with the row's place and the column."""
    width = vector_width(files, task) if task.multi_label else None
    for form, of_form in files_by_form(task, files):
        column = form.label_column
        # All of the task's columns are asked for, because they decide which sheet of a workbook is read.
        for cells, place in read_rows(of_form, form.columns):
            if not task.multi_label:
                yield label_text(cells[column]), place, column
                continue
            for text in label_set_of(cells[column], form, width, place) or [""]:
                yield text, place, column


def label_set_of(cell: Any, form: ClassificationTask, width: int | None, place: str) -> list[str]:
    """Return the different labels of a cell. `width` is that of `vector_width`."""
    where = f"{place}, column {form.label_column}"
    labels = split_labels(cell, form.label_separator, where)
    if width is None:
        return list({label_key(label): label for label in labels}.values())
    flags = as_flags(labels)
    if flags is None or len(flags) != width:
        what = f"The cell is {cell!r:.60}, and the training data have a 0 or 1 for each of {width} classes."
        raise DataError(what, where=where, advice="Write this row's labels in the same way, or remove the row.")
    return [str(number) for number, flag in enumerate(flags) if flag]


def vector_width(files: list[stores.File], task: ClassificationTask) -> int | None:
    """Return the number of classes if the cells are multi-hot vectors, and None if they list their labels."""
    form, of_form = files_by_form(task, files)[0]
    for cells, place in read_rows(of_form, form.columns):
        flags = as_flags(split_labels(cells[form.label_column], form.label_separator, place))
        if flags is None:
            return None
        if sorted(flags) != [False, True]:  # [0, 1] may be either
            return len(flags)
    return 2


def _write_cache(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # the labels may be those of private rows
        with stores.new_files(str(path.parent)) as folder:
            (folder / path.name).write_text(text)
    except OSError as error:
        advice = "Set ZORAY_CACHE to a folder with room."
        raise DataError(f"The labels cannot be cached: {error}.", where=str(path.parent), advice=advice) from error
