"""JSON and JSONL: objects one after the other, an array of them, or such an array under a key like `data`.

All three are read row by row, so memory does not grow with the file. Streaming parsers such as `ijson` refuse NaN and
stray commas, and name no line in their errors.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from zoray.data.readers.bad_rows import UNPARSED, bad_row
from zoray.data.readers.columns import REMOVE_FENCES, Cells, Warn, find_column, short
from zoray.data.readers.limits import MAX_DEPTH, MAX_ROW, check_depth, row_too_deep, row_too_long
from zoray.data.readers.streams import open_text
from zoray.errors import DataError

_WRAPPERS = ("data", "rows", "records", "items", "examples", "instances", "samples", "train")
"""Keys that hold the rows, where no columns are asked for that could tell."""

_WRAPPED = re.compile(rf'"(?:{"|".join(_WRAPPERS)})"\s*:\s*\[\s*\{{')
_BEFORE_OBJECT = re.compile(r"[ \t\r\n]*,[ \t\r\n]*(?=\{)")
_BLOCK = 1 << 18
"""Number of characters that are read at a time."""

_LONGEST_LITERAL = 16
"""Distance from the buffer's end within which an error may be a cut number, or a cut word like -Infinity."""

_NOT_SPACE = re.compile(r"[^ \t\r\n\ufeff]")
"""Pattern that skips white space, and the byte-order marks between the rows of files that were joined."""

_CAUSES = {
    "'": "JSON has double quotes: write the file with json.dumps, not with str or print.",
    "`": REMOVE_FENCES,
    "/": "JSON has no comments: remove it.",
    "#": "JSON has no comments: remove it.",
    "}": "JSON has no comma after the last item.",
    "]": "JSON has no comma after the last item.",
    "\n": "Write a line break in a text as \\n, and close each text with a quotation mark.",
    "\r": "Write a line break in a text as \\n, and close each text with a quotation mark.",
    "\t": "Write a tab in a text as \\t.",
    "\\": "Write a backslash in a text as \\\\.",
    "“": 'JSON has straight quotation marks: ".',
    "": "The file ends in the middle of a row: it may have been cut off. Copy it again, or remove that row.",
}
"""Advice by the character at which the parser stops."""


def read_json(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the objects of a file."""
    with open_text(path, newline="") as text:
        scanner = _Scanner(text, path)
        for value in _values(scanner, columns):
            if value is None:
                value = {}  # an empty row
            if not isinstance(value, dict):
                advice = 'A row is an object with a key for each column: {"text": ...}.'
                what = f"This is not an object but {short(value)}."
                error = DataError(what, where=scanner.place(), advice=advice)
                value = bad_row(error, {UNPARSED: json.dumps(value, ensure_ascii=False)})
            yield value


def _values(scanner: _Scanner, columns: Sequence[str]) -> Iterator[Any]:
    if scanner.peek() == "[":
        yield from _array(scanner)
        scanner.expect_end()
        return
    if not scanner.peek():
        return
    try:
        first = scanner.value()
    except DataError as error:
        if scanner.is_full() and _WRAPPED.search(scanner.buffer):
            yield from _wrapped_array(scanner)
            return
        first = bad_row(error)
        first[UNPARSED] = scanner.take_line()
    if type(first) is dict and not scanner.peek():
        yield from _rows_of_only_object(first, columns, scanner.path)
        return
    yield first
    while character := scanner.peek():
        if character == ",":  # the lines of an array without its brackets
            scanner.take(",")
            continue
        try:
            value = scanner.value()
        except DataError as error:
            value = bad_row(error)
            value[UNPARSED] = scanner.take_line()
        yield value


def _array(scanner: _Scanner) -> Iterator[Any]:
    scanner.take("[")
    while scanner.peek() != "]":
        yield scanner.value()
        while scanner.skip(_BEFORE_OBJECT):  # the fast path
            yield scanner.value()
        if scanner.peek() != "]":
            scanner.take(",")
    scanner.take("]")


def _wrapped_array(scanner: _Scanner) -> Iterator[Any]:
    """Yield the rows of an object that is too large to be parsed at once."""
    keys = []
    scanner.take("{")
    while scanner.peek() != "}":
        key = scanner.value()
        scanner.take(":")
        if scanner.peek() == "[" and key in (*_WRAPPERS, "validation", "test"):
            keys.append(key)
            _require_one_array(keys, scanner.path)
            yield from _array(scanner)
        else:
            scanner.value()
        if scanner.peek() != "}":
            scanner.take(",")
    scanner.take("}")
    scanner.expect_end()


def _rows_of_only_object(value: Cells, columns: Sequence[str], path: str) -> list[Any]:
    """Return the object itself, or the rows that it wraps."""
    by_column = value and all(isinstance(cell, dict) and "0" in cell for cell in value.values())
    if by_column or value.keys() >= {"columns", "data"}:
        advice = "Write it with `df.to_json(path, orient='records', lines=True)`."
        raise DataError("This is one object with all rows, as pandas writes it.", where=path, advice=advice)
    arrays = [key for key, cell in value.items() if isinstance(cell, list) and cell and isinstance(cell[0], dict)]
    if columns:
        is_row = all(find_column(value, column) for column in columns)
        arrays = [key for key in arrays if not is_row and any(find_column(value[key][0], name) for name in columns)]
    elif not any(key in _WRAPPERS for key in arrays):
        arrays = []
    _require_one_array(arrays, path)
    rows: list[Any] = value[arrays[0]] if arrays else [value]
    return rows


def _require_one_array(keys: list[str], path: str) -> None:
    if len(keys) > 1:
        what = f"The file has several arrays of rows: {', '.join(keys)}."
        raise DataError(what, where=path, advice="Write each into a file of its own.")


class _Scanner:
    """Takes values and punctuation from a text, of which it holds little more than one row."""

    def __init__(self, text: io.TextIOWrapper, path: str) -> None:
        self.path = path
        self.buffer = ""
        self._text = text
        self._decode = json.JSONDecoder().raw_decode
        self._next = 0  # index in the buffer
        self._start = 0  # of the last value
        self._lines_before = 0

    def peek(self) -> str:
        """Return the next character that is no white space, or nothing at the end."""
        while True:
            if match := _NOT_SPACE.search(self.buffer, self._next):
                self._next = match.start()
                return match[0]
            self._next = len(self.buffer)
            if not self._read_more():
                return ""

    def take(self, character: str) -> None:
        """Consume a punctuation character, which must come next."""
        if self.peek() != character:
            self._start = self._next
            raise self._not_json(f"Expecting {character!r}", self._next)
        self._next += 1

    def skip(self, pattern: re.Pattern[str]) -> bool:
        """Pass over a pattern, if the buffer goes on with it."""
        if match := pattern.match(self.buffer, self._next):
            self._next = match.end()
        return match is not None

    def take_line(self) -> str:
        """Pass over the line in which the last value begins, and return it, up to the length of a row."""
        self._next = self._start
        line = ""
        while (end := self.buffer.find("\n", self._next)) < 0:
            line += self.buffer[self._next : self._next + MAX_ROW - len(line)]
            self._next = len(self.buffer)
            if not self._read_more():
                return line
        line += self.buffer[self._next : end]
        self._next = end
        return line[:MAX_ROW].rstrip("\r")

    def expect_end(self) -> None:
        if self.peek():
            self._start = self._next
            advice = 'Write one array of objects, or one object a line: {"messages": [...]}.'
            what = f"More follows after the end of the array: {short(self.buffer[self._next :])}."
            raise DataError(what, where=self.place(), advice=advice)

    def value(self) -> Any:
        """Parse the next value, reading more of the text until it is complete."""
        if self.buffer[self._next : self._next + 1] != "{":
            self.peek()
        while True:
            start = self._start = self._next
            try:
                value, end = self._decode(self.buffer, start)
            except json.JSONDecodeError as error:
                incomplete = error.msg.startswith("Unterminated") or error.pos > len(self.buffer) - _LONGEST_LITERAL
                if incomplete and self.is_full():
                    raise row_too_long(self.place()) from None
                ahead = error.pos - start
                if incomplete and self._read_more():
                    continue
                raise self._not_json(error.msg, self._next + ahead) from None
            except RecursionError:
                raise row_too_deep(self.place()) from None
            if end - start > MAX_ROW:
                raise row_too_long(self.place())
            if not isinstance(value, dict | list):
                if end > len(self.buffer) - _LONGEST_LITERAL and self._read_more():
                    continue  # a number may go on
            elif end - start > 2 * MAX_DEPTH and self._brackets(start, end) > MAX_DEPTH:
                check_depth(value, self.place)
            self._next = end
            return value

    def is_full(self) -> bool:
        """Return whether the buffer holds more than a row may have."""
        return len(self.buffer) - self._next > MAX_ROW

    def place(self) -> str:
        """Return where the last value begins."""
        return f"{self.path}, line {self._line(self._start)}"

    def _brackets(self, start: int, end: int) -> int:
        return self.buffer.count("{", start, end) + self.buffer.count("[", start, end)

    def _line(self, index: int) -> int:
        return self._lines_before + self.buffer.count("\n", 0, index) + 1

    def _read_more(self) -> bool:
        # Doubling keeps the time for a long row linear.
        left = len(self.buffer) - self._next
        more = self._text.read(max(_BLOCK, min(left, MAX_ROW + 1 - left)))
        if more:
            self._lines_before += self.buffer.count("\n", 0, self._next)
            self.buffer = self.buffer[self._next :] + more
            self._next = self._start = 0
        return bool(more)

    def _not_json(self, message: str, index: int) -> DataError:
        line = self._line(index)
        character = index - self.buffer.rfind("\n", 0, index)
        where = f"{self.path}, line {line}, character {character}"
        first = self._line(self._start)
        if first != line:
            where += f", in the row that begins in line {first}"
        stop = "" if message.startswith("Unterminated") else self.buffer[index : index + 1]
        advice = _CAUSES.get(stop, 'Look for a missing comma or bracket, and write a quotation mark in a text as \\".')
        if index == self._start and stop.isalpha():
            advice = 'Remove titles and notes. Each row is an object: {"text": ...}.'
        near = self.buffer[max(self._start, index - 25) : index + 25].strip()
        what = f"This is not JSON: {message.removesuffix(' at')}" + (f", near {near!r}." if near else ".")
        return DataError(what, where=where, advice=advice)
