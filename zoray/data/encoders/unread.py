"""Counts the rows of which the model does not read or learn a part, and warns of each cause."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zoray.data.chat.messages import is_chat, parse_turns, parsed_chat
from zoray.data.chat.turns import TAGS, is_of_assistant, unread_keys
from zoray.data.source import Cells, Row
from zoray.errors import DataError

Note = tuple[str, str]
"""What some rows have, and what follows from it."""

_UNANSWERED = (
    "messages after the assistant's last one",
    "Nothing is learned from those messages: answer or remove them, unless you mean that.",
)

_ANSWERED = (
    "a prompt that ends with a message of the assistant",
    "The model continues that message. If it is a finished answer, write task.prompt as '{COLUMN[:-1]}'.",
)

_OPEN_ENDS = (*TAGS, *":,=([{")
"""Endings that show that an answer has only begun."""

_NULL_ARGUMENTS = (
    "tool calls with null arguments",
    "Those arguments are left out, as Parquet adds one for each of other rows. To keep them, write JSON text.",
)

_PLAIN_KEYS = ({"role", "content"}, {"from", "value"})

_MOST_NOTES = 16
"""Limit on the different warnings. The keys of messages may be other ones in each row."""


def noting(
    rows: Iterator[Row], notes_of: Callable[[Cells, str], Iterable[Note]], warn: Callable[[str], None]
) -> Iterator[Row]:
    """Yield the rows unchanged. Warn when they end, or when the caller has read enough."""
    counts = Counter[Note]()
    places: dict[Note, str] = {}
    read = 0
    try:
        for cells, place in rows:
            read += 1
            try:
                notes = dict.fromkeys(notes_of(cells, place))
            except DataError:  # the encoder reports it
                notes = {}
            for note in notes:
                if note in counts or len(counts) < _MOST_NOTES:
                    counts[note] += 1
                    places.setdefault(note, place)
            yield cells, place
    finally:
        for (what, advice), count in counts.items():
            warn(f"{count:,} of {read:,} rows have {what}; the first is {places[what, advice]}. {advice}")


def notes_of_chat(cell: Any, template: str, place: str, is_answer: bool) -> Iterator[Note]:
    """Yield what is lost of the messages in a cell, if it has any. It runs for every row, before rows are spread out.

    Args:
        template: Source of the chat template.
        is_answer: Whether the cell should end with a trained turn.
    """
    if not is_chat(cell):
        return
    cell = parsed_chat(cell, place)
    entries = (cell.get("messages") or [cell]) if isinstance(cell, dict) else cell
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        return
    for entry in entries:
        if entry.keys() in _PLAIN_KEYS:
            continue
        for name in unread_keys(entry, template):
            advice = "Put its value into the content if the model should read it."
            yield f"messages with the key {name!r:.40}, which does not reach the model", advice
        if _has_null_argument(entry.get("tool_calls") or entry.get("function_call")):
            yield _NULL_ARGUMENTS
    if is_answer and entries and not is_of_assistant(entries[-1]):
        turns = parse_turns(entries, "assistant", place)
        if turns[-1].message["role"] != "assistant" and any(turn.trained for turn in turns):
            yield _UNANSWERED


def notes_of_prompt(prompt: Any, completion: Any, place: str) -> Iterator[Note]:
    """Yield the note on messages that seem to end with their answer. `completion` is None if the model samples it."""
    if not (isinstance(prompt, list) and prompt and is_of_assistant(prompt[-1])):
        return
    said = parse_turns(prompt, "user", place)[-1].message["content"].strip()
    if not said or said.endswith(_OPEN_ENDS):
        return
    if completion is None:
        yield _ANSWERED
        return
    for turn in parse_turns(completion, "assistant", place)[:1]:
        if turn.message["role"] == "assistant" and (said[-1] in ".!?" or said == turn.message["content"].strip()):
            yield _ANSWERED


def _has_null_argument(value: Any, is_argument: bool = False) -> bool:
    if isinstance(value, list):
        return any(_has_null_argument(inner, is_argument) for inner in value)
    return isinstance(value, dict) and any(
        is_argument if inner is None else _has_null_argument(inner, is_argument or name == "arguments")
        for name, inner in value.items()
    )
