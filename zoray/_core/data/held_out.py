"""Held-out rows: those that `task.eval_share` splits off, and those that are trained on too. It needs no torch."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import numpy.typing as npt
import xxhash

from zoray._core.data.source import CONTINUED, Cells, Row, find_column
from zoray._core.schema.section import named
from zoray._core.schema.tasks.base import TaskSection
from zoray.errors import DataError, shorten

_WHOLE_FLOAT = re.compile(r"(-?\d+)\.0+")

UNUSED_SHARE = (
    "The rows that task.eval_share holds out are neither trained on nor evaluated, because task.eval is given."
)

Tokens = Sequence[int] | npt.NDArray[np.int32]


def rows_of_side(rows: Iterator[Row], task: TaskSection, held_out: bool) -> Iterator[Row]:
    """Yield the rows of `task.train` that are held out, or the others. Rows of `task.eval` are all held out.

    A row's content alone decides its side. So equal rows are on one side, and further rows move none.

    Raises:
        DataError: The side has no row.
    """
    if task.eval_share is None or (held_out and task.eval is not None):
        yield from rows
        return
    is_empty = True
    is_wanted = continues = False
    for cells, place in rows:
        if not continues:  # the pieces of a long file stay together
            is_wanted = (_position(cells, task) < task.eval_share) == held_out
        continues = bool(cells.get(CONTINUED))
        if is_wanted:
            is_empty = False
            yield cells, place
    if is_empty:
        what = f"With task.eval_share {task.eval_share:g}, {'no' if held_out else 'every'} row is held out."
        advice = f"{'Raise' if held_out else 'Lower'} it, or replace it by a file of held-out rows in task.eval."
        raise DataError(
            f"{what} Equal rows stay together, and so does a text file.", where=named(task.train), advice=advice
        )


def _position(cells: Cells, task: TaskSection) -> float:
    """Return a number in [0, 1) from the cells that the task reads. Stored runs depend on its bits."""
    digest = hashlib.blake2b(json.dumps(spelled_cells(cells, task)).encode(), digest_size=6).digest()
    return int.from_bytes(digest, "little") / 2**48


def spelled_cells(cells: Cells, task: TaskSection) -> list[str]:
    """Return the cells that a task reads, `spelled`, in an order that does not depend on their columns."""
    texts = [spelled(cells[name]) for name in task.columns]
    texts += [spelled(cells.get(find_column(cells, name) or name)) for name in task.optional_columns]
    return sorted(texts)


def spelled(cell: object) -> str:
    """Return a cell as a text that is the same in all formats: 17, 17.0 and " 17" are one value."""
    if isinstance(cell, list | dict):
        return json.dumps(cell, sort_keys=True, default=str)
    text = "" if cell is None else str(cell).strip()
    return match[1] if (match := _WHOLE_FLOAT.fullmatch(text)) else text


def can_compare(task: TaskSection) -> bool:
    """Return whether equal tokens mean equal examples. An environment makes up its tasks from other cells."""
    return getattr(task, "environment", None) is None


def also_trained(held_out: Iterable[Tokens], training: Iterable[Tokens]) -> list[int]:
    """Return the indices of the held-out examples whose tokens a training example has. It keeps none of those."""
    digests = list(map(_digest, held_out))
    found = set(digests).intersection(map(_digest, training))
    return [index for index, digest in enumerate(digests) if digest in found]


def _digest(tokens: Tokens) -> int:
    return xxhash.xxh3_64_intdigest(np.ascontiguousarray(tokens, "<i4").data)


def overlap_warning(indices: Sequence[int], held_out: int, among: str = "") -> str:
    """Name the held-out examples that are trained on, of `held_out` that were compared with those `among`."""
    numbers = shorten([str(index + 1) for index in indices])
    advice = "Remove them from one side, or let task.eval_share split the data."
    return f"{overlap_sentence(len(indices), held_out, among)} They are number {numbers}. {advice}"


def overlap_sentence(count: int, held_out: int, among: str = "") -> str:
    """Say how many held-out examples are trained on."""
    also = f"{'is' if count == 1 else 'are'} also among the {among}training examples"
    return f"{count:,} of {held_out:,} held-out examples {also}, so the held-out scores are too good."
