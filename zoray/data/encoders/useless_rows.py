"""Counts the rows that teach nothing, or nothing that was meant, and warns of each cause."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from zoray.data.cells import is_blank
from zoray.data.chat.messages import completed, conversation, is_chat
from zoray.data.chat.turns import Message
from zoray.data.readers.columns import Warn
from zoray.data.source import CONTINUED, Cells, Row
from zoray.data.tokens import Example
from zoray.errors import DataError, shorten

FAULT = "\0fault"
"""A key of the examples that have one: see `fault_note`. It is counted, and not stored."""

SAME_TEXT = "the texts are equal"
SAME_AFTER_CUT = "they differ only beyond task.max_length"
SAME_TOKENS = "the tokenizer or the chat template removes the difference"

ALL_EQUAL = "the same tokens in all choices"
TIE = "the same tokens in the right choice and in a wrong one"
EMPTY_CHOICE = "an empty right choice"
EMPTY_COMPLETION = "an empty completion"
LONG_CHAT = "a chat that is longer than task.max_length"

_SAYS_NOTHING = "They teach the model to say nothing: remove them, unless you mean that."

_ADVICE = {
    ALL_EQUAL: "No choice can be preferred to another: correct or remove them",
    TIE: "The right choice cannot win: correct or remove them",
    EMPTY_COMPLETION: "To teach the model to say nothing, add empty_completions to the list task.accept",
    LONG_CHAT: "Shorten them, or take a model with a longer context",
    EMPTY_CHOICE: _SAYS_NOTHING.removesuffix("."),
}

_MOST_UNKNOWN = 0.1
"""Share of the tokens that may be unknown without a warning. One such token can stand for a whole sentence."""

_BLANK_VALUE = re.compile(r""":\s*(["'](\s|\\[nrt])*["']|None|null|\[\])""")
"""Pattern of an empty value. Only chats with one are parsed here, before the rows are spread over processes."""


def fault_note(fault: str, cause: str, place: str) -> tuple[int, ...]:
    """Return the `FAULT` of an example. As all of its values, it consists of integers."""
    return tuple(json.dumps([fault, cause, place]).encode())


def counting_faults(examples: Iterable[Example], warn: Warn, held_out: bool) -> Iterator[Example]:
    """Yield examples without their `FAULT`. Warn when they end, or when the caller has read enough.

    Held-out examples whose choices are all equal are left out: they would score the same for every model. So are
    long chats and empty completions, on both sides.

    Raises:
        DataError: No example is left.
    """
    left_out = dict.fromkeys((LONG_CHAT, EMPTY_COMPLETION), " They are left out.")
    if held_out:
        left_out[ALL_EQUAL] = " Evaluations leave them out."
    counts: dict[str, Counter[str]] = {}
    places: dict[str, list[str]] = {}
    read = 0
    try:
        for example in examples:
            read += 1
            if FAULT not in example:
                yield example
                continue
            fault, cause, place = json.loads(bytes(iter(example[FAULT])))
            counts.setdefault(fault, Counter())[cause] += 1
            places.setdefault(fault, []).append(place)
            if fault not in left_out:
                yield {name: values for name, values in example.items() if name != FAULT}
    finally:
        for fault, causes in counts.items():
            named = f": {shorten(places[fault])}" if fault == LONG_CHAT else f"; the first is {places[fault][0]}"
            what = f"{causes.total():,} of {read:,} rows have {fault}{_listed(causes)}{named}."
            warn(f"{what} {_advice(fault, causes)}{left_out.get(fault, '')}")
    faults = [fault for fault in counts if fault in left_out]
    if faults and sum(counts[fault].total() for fault in faults) == read:
        has = " or ".join(fault + _listed(counts[fault]) for fault in faults)
        what = f"All {'held-out' if held_out else 'training'} rows have {has}."
        raise DataError(what, where=places[faults[0]][0], advice=_advice(faults[0], counts[faults[0]]))


def _listed(causes: Counter[str]) -> str:
    parts = [f"in {count:,}, {cause}" for cause, count in causes.items() if cause]
    return f" ({'; '.join(parts)})" if parts else ""


def _advice(fault: str, causes: Counter[str]) -> str:
    return _ADVICE[fault] + (", or raise task.max_length." if SAME_AFTER_CUT in causes else ".")


def counting_unknown(examples: Iterable[Example], tokenizer: Any, warn: Warn, held_out: bool) -> Iterator[Example]:
    """Yield the examples unchanged, and warn if the tokenizer does not know much of their text."""
    unknown = tokenizer.unk_token_id
    if unknown in (None, tokenizer.bos_token_id, tokenizer.eos_token_id, tokenizer.pad_token_id):
        yield from examples
        return
    counts = Counter[int]()
    try:
        for number, example in enumerate(examples):
            if number < 1000 or number % 100 == 0:
                counts.update(example.get("tokens", ()))
            yield example
    finally:
        total = counts.total() - sum(counts[token] for token in set(tokenizer.all_special_ids) - {unknown})
        if counts[unknown] > _MOST_UNKNOWN * total:
            warn(
                f"{counts[unknown] / total:.0%} of the tokens of the {'held-out' if held_out else 'training'} rows are "
                f"{tokenizer.unk_token}: the tokenizer does not know these texts, so the model cannot read them. Take "
                "a model for their language, or a multilingual one."
            )


def counting_empty(rows: Iterator[Row], column: str, has_prompt: bool, warn: Warn) -> Iterator[Row]:
    """Yield the rows unchanged, and warn of empty completions."""
    what = f"an empty completion in the column {column}"
    return _counting(
        rows, lambda cells, place: is_empty_completion(cells[column], has_prompt, place), what, _SAYS_NOTHING, warn
    )


def counting_blank(rows: Iterator[Row], columns: Sequence[str], warn: Warn, all_may: bool = False) -> Iterator[Row]:
    """Yield the rows unchanged, and warn of those that have nothing in any of some columns, unless `all_may` and do."""
    what = f"no text in the column {' or '.join(columns)}"
    advice = "Fill them in or remove them, unless you mean that."
    return _counting(rows, lambda cells, _: all(map(is_blank, map(cells.get, columns))), what, advice, warn, all_may)


def says_nothing(reply: Message) -> bool:
    """Return whether a message has neither words nor calls."""
    return not reply.get("tool_calls") and not str(reply["content"] or "").strip()


def _counting(
    rows: Iterator[Row],
    is_faulty: Callable[[Cells, str], bool],
    what: str,
    advice: str,
    warn: Warn,
    all_may: bool = False,
) -> Iterator[Row]:
    """Warn when the rows end, or when the caller has read enough. A document that comes in pieces is one row."""
    read = 0
    faulty = 0
    first = ""
    is_continued = False
    try:
        for cells, place in rows:
            is_piece = is_continued or CONTINUED in cells
            read += not is_continued
            is_continued = bool(cells.get(CONTINUED))
            if not is_piece and is_faulty(cells, place):
                faulty += 1
                first = first or place
            yield cells, place
    finally:
        if faulty and not (all_may and faulty == read):
            warn(f"{faulty:,} of {read:,} rows have {what}; the first is {first}. {advice}")


def is_empty_completion(cell: Any, has_prompt: bool, place: str) -> bool:
    """Return whether a completion, or a turn of a chat that is trained, says nothing."""
    if not is_chat(cell):
        return has_prompt and isinstance(cell, str) and not cell.strip()
    if not _BLANK_VALUE.search(str(cell)):
        return False
    with suppress(DataError):  # the encoder reports it
        chat = completed("?", cell, {}, place) if has_prompt else conversation(cell, {}, place)
        return any(says_nothing(turn.message) for turn in chat.turns if turn.trained)
    return False
