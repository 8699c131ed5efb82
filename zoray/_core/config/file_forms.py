"""Recognizes the form of each file of a data set, and joins the forms into one section `task`."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import NamedTuple

from zoray._core.config.column_forms import TaskKeys, identifier, keys_for_columns
from zoray._core.config.label_columns import find_label_column
from zoray._core.data.chat.messages import is_chat
from zoray._core.data.forms import fits
from zoray._core.data.parallel import row_chunks
from zoray._core.data.source import CONTINUED, Cells, find_column, find_files, read_rows
from zoray._core.files import File
from zoray._core.schema import RunConfig
from zoray._core.schema.tasks import TaskSection, section_of
from zoray._core.schema.tasks.base import FORM_KEYS
from zoray._core.versions import versioned
from zoray.errors import ConfigError, DataError, shorten

_log = logging.getLogger(__name__)


class Form(NamedTuple):
    """Files with the same columns: their task keys (empty if the form is unknown), first file and first cells."""

    keys: TaskKeys
    file: File
    cells: Cells

    @property
    def section(self) -> TaskSection:
        """Return a task that reads this form."""
        return section_of(self.keys).model_construct(**self.keys)


def forms_of(files: list[File], task: TaskKeys, rules: int) -> list[Form]:
    """Return a form for each set of columns that the files have. `task` has the keys that the user gave."""
    forms = []
    for group in _by_columns(files, rules) or [files]:
        cells = _first_cells(group, rules)
        keys = _keys(group, cells, task, rules)
        if "chat" in task and keys:
            keys["chat"] = task["chat"]
        forms.append(Form(keys, group[0], cells))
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
    rules = config.data_rules
    try:
        files = find_files(task.eval, rules=rules, held_out=True)
        files = [file for file in files if not any(fits(form, file) for form in task.forms)]
        if not files:
            return config
        training = forms_of(find_files(task.train, rules=rules), {}, rules)
        held_out = forms_of(files, {}, rules)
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


@versioned("rules", rules_2="_tables:unchecked")
def _by_columns(files: list[File], rules: int) -> list[list[File]] | None:
    """Group several files by the columns of their first rows."""
    groups: dict[frozenset[str], list[File]] = {}
    for file in files if len(files) > 1 else ():
        with suppress(DataError):  # an empty file does no harm, and the run reports a broken one
            cells, _ = next(read_rows([file], {}, others=True))
            groups.setdefault(frozenset(name for name in cells if cells[name] is not None), []).append(file)
    return list(groups.values())


def _first_cells(files: list[File], rules: int) -> Cells:
    """Return the columns of the first rows, each with its first cell that is not null."""
    first: Cells = {}
    for cells, _ in next(row_chunks(read_rows(files, {}, others=True, rules=rules))):
        first |= {name: cell for name, cell in cells.items() if name not in first and cell is not None}
    first.pop(CONTINUED, None)
    return first


def _keys(files: list[File], cells: Cells, task: TaskKeys, rules: int) -> TaskKeys:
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
    label = find_label_column(files, names, rules) if names else None
    return with_label(label) if label else keys
