"""Which of a task's forms each file has: that of the task's own keys, or one of `task.other_forms`."""

from __future__ import annotations

from zoray.data.source import read_rows
from zoray.errors import DataError
from zoray.schema.tasks.base import TaskSection
from zoray.system.files import File


def files_by_form[Section: TaskSection](task: Section, files: list[File]) -> list[tuple[Section, list[File]]]:
    """Return each form that occurs, with its files. A file has the first form whose columns it has.

    One that fits none goes with the first that does, so that reading it reports the cause.
    """
    if not task.other_forms:
        return [(task, files)]
    forms = task.forms
    numbers = [next((number for number, form in enumerate(forms) if fits(form, file)), None) for file in files]
    default = next((number for number in numbers if number is not None), 0)
    groups: dict[int, list[File]] = {}
    for file, number in zip(files, numbers, strict=True):
        groups.setdefault(default if number is None else number, []).append(file)
    return [(forms[number], group) for number, group in groups.items()]


def fits(form: TaskSection, file: File) -> bool:
    """Return whether the first row of a file has a value in each column of a form."""
    try:
        cells, _ = next(read_rows([file], dict.fromkeys(form.columns, "value")))
    except DataError:
        return False
    return None not in cells.values()
