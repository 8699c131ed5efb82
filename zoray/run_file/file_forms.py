"""Recognizes the form of each file of a data set, by its columns and their values, and joins the forms into a task."""

from __future__ import annotations

import logging
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from zoray.data.cells import as_text, as_texts, is_blank
from zoray.data.chat.messages import is_chat
from zoray.data.class_labels.label_sets import SEPARATORS, several_labels
from zoray.data.forms import files_by_form, fits
from zoray.data.labels import is_score, label_key
from zoray.data.parallel import row_chunks
from zoray.data.source import Cells, find_column, find_files, lacks_usual_header, read_rows
from zoray.errors import ConfigError, DataError, shorten
from zoray.run_file.column_forms import CHATS, TaskKeys, identifier, keys_for_columns
from zoray.run_file.evidence import Sample, check_classes, supported, without_tokens
from zoray.schema import RunConfig
from zoray.schema.section import Paths
from zoray.schema.tasks import section_of
from zoray.schema.tasks.base import FORM_KEYS, TaskSection
from zoray.schema.tasks.supervised import ClassificationTask
from zoray.system.files import File

_log = logging.getLogger(__name__)

_ROWS = 20_000
_CHARACTERS = 20_000_000
"""Most rows and characters that are read. Both are large, because files are often sorted by their labels."""

_LONGEST_LABEL = 60
_LONGEST_MEAN_TEXT = 2000

_OF_LABELS = re.compile(
    r"(.*_)?(label|class|classe|target|category|categorie|topic|tag|genre|emotion|sentiment|intent|polarity|rating|star"
    r"|stance|verdict|outcome|spam|toxic|gold|y)s?(_(name|text|id))?|is_.*"
)
_OF_ORIGIN = re.compile(
    r"|unnamed.*|(.*_)?(id|idx|index|source|src|url|domain|lang|language|split|subset|dataset|dump|license|version|file"
    r"|filename|path|page|chapter|title|author|user|date|time|timestamp|year|count|length|meta|metadata)"
)
"""Names of metadata columns. They have few values too, and are rarely meant to be learned."""

_DATE = re.compile(r"\d{1,4}[-./]\d\d?[-./]\d{1,4}")
_SEPARATOR = re.compile(f"[{SEPARATORS}]")


class Form(NamedTuple):
    """Files with the same columns: their task keys (empty if the form is unknown), first file and first rows."""

    keys: TaskKeys
    file: File
    sample: Sample

    @property
    def cells(self) -> Cells:
        return self.sample.cells

    @property
    def section(self) -> TaskSection:
        return section_of(self.keys).model_construct(**self.keys)


def forms_of(files: list[File], task: TaskKeys) -> list[Form]:
    """Return a form for each set of columns that the files have. `task` has the keys that the user gave.

    Raises:
        ConfigError: The rows speak against the form that their columns suggest.
    """
    forms = []
    for group in _by_columns(files) or [files]:
        sample = _sample(group)
        keys = supported(_keys(group, without_tokens(sample), task), sample, task)
        if "chat" in task and keys:
            keys["chat"] = task["chat"]
        forms.append(Form(keys, group[0], sample))
    return forms


def joined(training: list[Form], held_out: list[Form]) -> TaskKeys:
    """Return the keys that read all files, each in its own form.

    Raises:
        ConfigError: The training files are for different kinds of tasks.
    """
    first = training[0]
    kind = first.keys["kind"]
    known = [form for form in training if form.keys.get("kind") == kind]

    def generality(form: Form) -> tuple[int, int, bool]:
        files = sum(fits(form.section, other.file) for other in known)
        return files, -len(form.section.optional_columns), not form.keys.get("chat")

    # A file gets the first form that it fits, and one of Alpaca's may have a `text` too.
    ordered = sorted(known, key=generality)
    needed = ordered[:1]
    for form in (*ordered[1:], *training, *held_out):
        if any(form.keys == other.keys or fits(other.section, form.file) for other in needed):
            continue
        if form.keys.get("kind") == kind:
            needed.append(form)
        elif form.keys and form in training:
            raise ConfigError(
                f"A run has one kind of task. {first.file.name} ({shorten(list(first.cells))}) is for {kind}, and "
                f"{form.file.name} ({shorten(list(form.cells))}) for {form.keys['kind']}.",
                where="task.train",
                advice="Leave one out, or give task.kind, and name the columns of the other in task.other_forms.",
            )
    main, *others = (vars(form.section) for form in needed)
    changes = [{name: other[name] for name in FORM_KEYS if other.get(name) != main.get(name)} for other in others]
    return needed[0].keys | ({"other_forms": changes} if changes else {})


def with_held_out_forms(config: RunConfig) -> RunConfig:
    """Return a stored run's configuration with a form for each held-out file that has other columns than its own.

    As when a run begins, only a task whose columns are those of a known form gets further ones.
    """
    task = config.task
    if task.eval is None:
        return config
    try:
        files = find_files(task.eval, held_out=True)
        files = [file for file in files if not any(fits(form, file) for form in task.forms)]
        if not files:
            return config
        training = forms_of(find_files(task.train), {})
        held_out = forms_of(files, {})
    except (DataError, ConfigError):  # opening the task reports it
        return config
    if not any(_changes(task, form) == {} for form in training):
        return config
    other_forms = list(task.other_forms)
    for form in held_out:
        if keys := _changes(task, form):
            listed = ", ".join(f"task.{name}: {value!r}" for name, value in keys.items())
            _log.warning("recognized in %s: %s", form.file.name, listed)
            other_forms.append(keys)
    return config.model_copy(update={"task": task.model_copy(update={"other_forms": other_forms})})


def _changes(task: TaskSection, form: Form) -> TaskKeys | None:
    """Return the keys in which a form differs from a task, or None if it is of another kind."""
    if not form.keys or type(form.section) is not type(task):
        return None
    own = vars(task)
    keys = vars(form.section)
    names = [name for name in FORM_KEYS if name in own and name != "label_separator"]  # it is no matter of columns
    return {name: keys[name] for name in names if keys[name] != own[name]}


def _by_columns(files: list[File]) -> list[list[File]] | None:
    """Group several files by the columns of their first rows."""
    groups: dict[frozenset[str], list[File]] = {}
    for file in files if len(files) > 1 else ():
        with suppress(DataError):  # an empty file does no harm, and the run reports a broken one
            cells, _ = next(read_rows([file], {}, others=True))
            groups.setdefault(frozenset(name for name in cells if cells[name] is not None), []).append(file)
    return list(groups.values())


def _sample(files: list[File]) -> Sample:
    rows = next(row_chunks(read_rows(files, {}, others=True)))
    return Sample([cells for cells, _ in rows], files)


def _keys(files: list[File], cells: Cells, task: TaskKeys) -> TaskKeys:
    """Return the keys for some columns. Before texts are taken for documents, labels are looked for beside them."""
    kind = task.get("kind")
    has_label = find_column(cells, str(task.get("label_column", "label")))
    if "text" in cells and (kind == "causal_lm" or (kind == "classification" and has_label)):
        return {"kind": kind}  # the defaults of the columns fit
    keys = keys_for_columns(cells, task)
    text = find_column(cells, str((keys | task).get("text_column")))
    is_document = keys.get("kind") == "causal_lm" and "prompt" not in keys | task and not is_chat(cells.get(text or ""))
    if kind not in (None, "classification") or "label_column" in task or (keys and not is_document):
        return keys

    def with_label(name: str) -> TaskKeys:
        return keys_for_columns(cells, task | {"label_column": identifier(name)})

    names = [name for name in cells if name and name != text and with_label(name).get("kind") == "classification"]
    label = _find_label_column(files, names) if names else None
    return with_label(label) if label else keys


@dataclass
class _Column:
    """The labels that a column would have, with their counts."""

    counts: Counter[str] = field(default_factory=Counter)
    is_possible: bool = True

    def add(self, cell: Any) -> None:
        if not self.is_possible or is_blank(cell):
            return
        items = as_texts(as_text(cell))
        for item in items if isinstance(items, list) else [items]:
            if not isinstance(item, str) or _DATE.match(item):
                self.is_possible = False
                return
            for part in _SEPARATOR.split(item):
                if len(part) > _LONGEST_LABEL or is_score(label_key(part)):
                    self.is_possible = False
                    return
                self.counts[label_key(part)] += 1

    def has_labels(self, is_named_so: bool, is_complete: bool) -> bool:
        values = len(self.counts)
        repeat = 2 * values <= self.counts.total()
        if not self.is_possible or not values:
            return False
        if is_named_so:
            return (values > 1 or not is_complete) and (repeat or values <= 20)
        return repeat and 1 < values <= 200


def _find_label_column(files: list[File], names: list[str]) -> str | None:
    """Return which of the named columns holds labels, if any does. Warn of doubtful ones.

    Raises:
        ConfigError: Several columns do.
    """
    columns = {name: _Column() for name in names}
    rows = characters = 0
    for cells, _ in islice(read_rows(files, {}, others=True), _ROWS):
        rows += 1
        if all(cell == name for name, cell in cells.items()):  # joined files repeat their header
            continue
        characters += sum(len(cell) for cell in cells.values() if isinstance(cell, str))
        for name, column in columns.items():
            column.add(cells.get(name))
        if characters > _CHARACTERS:
            break
    is_complete = rows < _ROWS and characters <= _CHARACTERS
    named = [name for name in names if _OF_LABELS.fullmatch(identifier(name).lower())]
    possible = [name for name in names if columns[name].has_labels(name in named, is_complete)]
    _require_header(files, [name for name in possible if label_key(name) in columns[name].counts])
    likely = [name for name in possible if name in named]
    if not likely and characters <= rows * _LONGEST_MEAN_TEXT:
        likely = [name for name in possible if not _OF_ORIGIN.fullmatch(identifier(name).lower())]

    def described(names: list[str]) -> str:
        return "; ".join(f"{name} ({shorten(list(columns[name].counts)[:3])})" for name in names)

    advice = "Name the one to learn in task.label_column, or set task.kind to causal_lm to learn the text itself."
    flags = [name for name in possible if columns[name].counts.keys() <= {"0", "1", "true", "false"}]
    if len(flags) > 1 and likely and likely[0] in flags:
        likely = flags  # a column for each class
        advice += " To learn them all, write each row's labels as a list in one column."
    if len(likely) > 1:
        raise ConfigError(f"Several columns look like labels: {described(likely)}.", where=files[0].path, advice=advice)
    if likely:
        _log.warning("%s looks like labels. To learn the text itself, set task.kind to causal_lm", described(likely))
    elif doubtful := possible or named:
        _log.warning("this looks like labels, and is not learned: %s. %s", shorten(doubtful), advice)
    return identifier(likely[0]) if likely else None


def _require_header(files: list[File], recurring: list[str]) -> None:
    """Refuse a table whose first line is a row: the name of a column of labels is also a label in it."""
    if recurring and lacks_usual_header(files[0].path):
        what = f"The table seems to have no header: its first line has the label {recurring[0]!r}, as later rows do."
        advice = "Add a first line with the names of the columns, such as text and label."
        raise ConfigError(what, where=files[0].path, advice=f"{advice} If it has one, set task.label_column.")


def prompt_of_chats(paths: Paths) -> TaskKeys | None:
    """Return the key that ends chats before their last answers, if the rows have no column `prompt`."""
    sample = _sample(find_files(paths))
    chat = sample.column(*CHATS)
    if sample.column("prompt") or not chat or not is_chat(sample.cells[chat]):
        return None
    return {"prompt": f"{{{identifier(chat)}[:-1]}}"}


def check_labels(config: RunConfig) -> None:
    """Raise ConfigError if the labels of a classification belong to tokens, and not to whole texts."""
    task = config.task
    assert isinstance(task, ClassificationTask)
    for form, files in files_by_form(task, find_files(task.train)):
        with suppress(DataError):  # a column that the run does not read may be too large
            check_classes(_sample(files), form.label_column, bool(task.multi_label))


def multi_label_keys(config: RunConfig) -> TaskKeys | None:
    """Return the keys for cells with several labels, if the first rows clearly have such."""
    task = config.task
    assert isinstance(task, ClassificationTask)
    cells: dict[str, None] = {}
    for form, files in files_by_form(task, find_files(task.train)):
        rows = read_rows(files, dict.fromkeys(form.columns, "value"))
        cells |= dict.fromkeys(str(row[form.label_column]) for row, _ in islice(rows, _ROWS))
    evidence = several_labels(cells)
    if evidence is None or not evidence.is_sure:
        return None
    return {"multi_label": True} | ({"label_separator": evidence.separator} if evidence.separator else {})
