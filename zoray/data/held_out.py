"""Held-out rows: those that `task.eval_share` splits off, and those that are trained on too. It needs no torch."""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
import numpy.typing as npt
import xxhash

from zoray.data.forms import files_by_form
from zoray.data.readers.columns import Warn
from zoray.data.readers.missing_column import naming_keys
from zoray.data.row_prompts import prompt_of
from zoray.data.source import CONTINUED, Cells, Row, find_column, find_files, keeps_empty_rows, read_rows
from zoray.errors import DataError, shorten
from zoray.schema.section import named
from zoray.schema.tasks.base import TaskSection
from zoray.system.progress import with_progress

_WHOLE_FLOAT = re.compile(r"(-?\d+)\.0+")

UNUSED_SHARE = (
    "The rows that task.eval_share holds out are neither trained on nor evaluated, because task.eval is given."
)

ONE_PROMPT = "All rows have one prompt, so task.eval_share splits them by rows: the held-out prompt is trained on too."

Integers = Sequence[int] | npt.NDArray[np.int32]

COMPARED_COLUMNS = ("tokens", "start", "cut")

Compared = Mapping[str, Integers]
"""An example, with those of `COMPARED_COLUMNS` that it has."""


def rows_of_side(rows: Iterator[Row], task: TaskSection, held_out: bool, warn: Warn = lambda _: None) -> Iterator[Row]:
    """Yield the rows of `task.train` that are held out, or the others. Rows of `task.eval` are all held out.

    A row's prompt alone decides its side. So rows with one prompt are on one side in all files, and further rows
    move none. The rows of one form may all be on the other side.

    Raises:
        DataError: The side has no row in any file.
    """
    if task.eval_share is None or (held_out and task.eval is not None):
        yield from rows
        return
    part = _deciding_part(task, warn)
    counts = Counter[bool]()
    for is_held_out, row in _with_sides(rows, task, part):
        counts[is_held_out] += 1
        if is_held_out == held_out:
            yield row
    if not counts[held_out]:
        _require_side(task.with_all_forms, held_out, part)
    if not held_out and counts.total() >= 100 and counts[True] / counts.total() > task.eval_share + 0.25:
        what = f"task.eval_share {task.eval_share:g} holds out {counts[True]:,} of {counts.total():,} rows"
        warn(f"{what}, because many have the same prompt. To train on those, name held-out rows in task.eval instead.")


def _deciding_part(task: TaskSection, warn: Warn) -> str | None:
    """Return the first field of `Prompt` in which any two rows differ, or None to split by rows.

    That mostly reads two rows.
    """
    if task.split_by == "row":
        return None
    first = None
    part = None
    for form, rows in _rows_by_form(task.with_all_forms):
        for cells, _ in with_progress(rows, "looking for a second prompt"):
            prompt = prompt_of(cells, form)
            first = first or prompt
            if prompt is None or first is None or prompt.opening != first.opening:
                return "opening"
            if prompt.whole != first.whole:
                part = "whole"
    if part is None:
        warn(ONE_PROMPT)
    return part


def _require_side(task: TaskSection, held_out: bool, part: str | None) -> None:
    for form, rows in _rows_by_form(task) if task.other_forms else ():
        if any(is_held_out == held_out for is_held_out, _ in _with_sides(rows, form, part)):
            return
    what = f"With task.eval_share {task.eval_share:g}, {'no' if held_out else 'every'} row is held out."
    together = f"{'Rows with one prompt' if part else 'Equal rows'} stay together, and so does a text file."
    advice = f"{'Raise' if held_out else 'Lower'} it, or replace it by a file of held-out rows in task.eval."
    raise DataError(f"{what} {together}", where=named(task.train), advice=advice)


def _rows_by_form(task: TaskSection) -> Iterator[tuple[TaskSection, Iterator[Row]]]:
    for form, files in files_by_form(task, find_files(task.train)):
        keep_empty = keeps_empty_rows(form)
        rows = read_rows(files, form.columns, needs_other_columns(form), keep_empty=keep_empty)
        yield form, naming_keys(rows, form)


def needs_other_columns(task: TaskSection) -> bool:
    """Return whether a row's side may depend on more than `task.columns`, such as on a chat's system prompt."""
    return bool(task.eval_share and (task.optional_columns or task.reads_all_columns or hasattr(task, "chat")))


def _with_sides(rows: Iterator[Row], task: TaskSection, part: str | None) -> Iterator[tuple[bool, Row]]:
    """Yield whether each row is held out, and the row. Stored runs depend on the bits of the hash."""
    assert task.eval_share is not None
    is_held_out = continues = False
    for cells, place in rows:
        if not continues:  # the pieces of a long file stay together
            texts = json.dumps(_deciding_texts(cells, task, part))
            digest = hashlib.blake2b(texts.encode(), digest_size=6).digest()
            is_held_out = int.from_bytes(digest, "little") / 2**48 < task.eval_share
        continues = bool(cells.get(CONTINUED))
        yield is_held_out, (cells, place)


def _deciding_texts(cells: Cells, task: TaskSection, part: str | None) -> list[str]:
    """Return a part of the row's prompt, or without one all cells that the task reads."""
    if part and (text := getattr(prompt_of(cells, task), part, "")):
        return [text]
    if task.reads_all_columns and task.split_by == "prompt":
        return sorted(set(map(spelled, cells.values())) - {""})
    return spelled_cells(cells, task)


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


def also_trained(
    held_out: Iterable[Compared], training: Iterable[Compared], task: TaskSection, masked: bool
) -> list[int]:
    """Return the indices of the held-out examples whose tokens or prompt a training example has. It keeps no tokens.

    A prompt does not count if all training examples have it, nor does a chat's earlier turn that many have.

    Args:
        masked: Whether the model is a masked language model. Its whole example is the prompt, as a reward's is.
    """

    def prompts_of(example: Compared) -> list[int]:
        return _prompt_digests(example, task.max_length) if task.has_targets and not masked else []

    examples = [(_digest(example["tokens"]), prompts_of(example)) for example in held_out]
    copies = dict.fromkeys((digest for digest, _ in examples), 0)
    askers = dict.fromkeys((prompt for _, prompts in examples for prompt in prompts), 0)
    total = 0
    for example in training:
        total += 1
        if (digest := _digest(example["tokens"])) in copies:
            copies[digest] += 1
        for prompt in askers.keys() & prompts_of(example):
            askers[prompt] += 1

    def is_asked(prompts: list[int]) -> bool:
        counts = [askers[prompt] for prompt in prompts] or [0]
        return 0 < counts[-1] < max(2, total) or any(0 < count <= max(8, total // 10) for count in counts[:-1])

    def is_copy(digest: int) -> bool:
        return copies[digest] > 0 if task.has_targets else 0 < copies[digest] < max(2, total)

    return [index for index, (digest, prompts) in enumerate(examples) if is_copy(digest) or is_asked(prompts)]


def _prompt_digests(example: Compared, max_length: int) -> list[int]:
    """Return a digest of what precedes each answer. Packed documents have nothing there, or the BOS token."""
    # How much of its prompt a cut example keeps depends on its answer. It is at least half, with the BOS token.
    kept = max(1, max_length // 2 - 1) if any(example.get("cut", ())) else max_length
    starts = dict.fromkeys(example.get("start", ())[::2])
    return [_digest(example["tokens"][max(0, start - kept) : start]) for start in starts if start > 1]


def _digest(tokens: Integers) -> int:
    return xxhash.xxh3_64_intdigest(np.ascontiguousarray(tokens, "<i4").data)


def overlap_warning(task: TaskSection, indices: Sequence[int], held_out: int, among: str = "") -> str:
    """Name the held-out examples that are trained on, of `held_out` that were compared with those `among`."""
    numbers = shorten([str(index + 1) for index in indices])
    outcome = "so the held-out scores are too good" if task.score_trained_rows else "so they are left out of the scores"
    return f"{_overlap(len(indices), held_out, among)}, {outcome}. They are number {numbers}."


def overlap_sentence(count: int, held_out: int) -> str:
    """Say how many scored examples are trained on, or have a prompt that is."""
    return f"{_overlap(count, held_out)}, so the held-out scores are too good."


def nothing_held_out() -> DataError:
    """Return the error for held-out examples that are all trained on."""
    what = "All held-out examples, or their prompts, are also among the training examples."
    advice = (
        "Name other rows in task.eval, or leave it out and set task.eval_share=0.1. To score training rows on purpose, "
        "set task.score_trained_rows=true."
    )
    return DataError(what, where="task.eval", advice=advice).free_of_data()


def _overlap(count: int, held_out: int, among: str = "") -> str:
    also = f"{'or its prompt, is' if count == 1 else 'or their prompts, are'} also among the {among}training examples"
    return f"{count:,} of {held_out:,} held-out examples, {also}"
