"""A `.txt` file: one document, in the column `text`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import islice

from zoray._core.data.readers.columns import HEADER_ROWS, Cells, Warn, is_header
from zoray._core.data.readers.delimited import read_delimited
from zoray._core.data.readers.streams import open_text
from zoray.errors import DataError

CONTINUED = "<continued>"
"""A cell that is True in all pieces of a long document but the last."""

PIECE = 1_000_000
"""A piece has at most so many characters."""

_BOUNDARIES = (re.compile(r".*\S\n(?=\S)", re.DOTALL), re.compile(r".*\S(?=\s)", re.DOTALL))
"""Where a piece ends, so that no token is split: after its last line, or else after its last word."""


def read_text(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the document in pieces.

    If other columns are wanted, yield the rows of a table, which Excel also saves as `.txt`.
    """
    if set(columns) - {"text"}:
        _require_header(path, columns)
        yield from read_delimited(path, columns, warn)
        return
    with open_text(path, newline=None) as text:
        piece = text.read(PIECE + 1)
        while len(piece) > PIECE:
            end = _end_of_piece(piece)
            yield {"text": piece[:end], CONTINUED: True}
            piece = piece[end:] + text.read(end)
            if len(piece) <= PIECE:
                yield {"text": piece}
                return
        if piece.strip():
            yield {"text": piece}


def _end_of_piece(text: str) -> int:
    for pattern in _BOUNDARIES:
        if match := pattern.match(text, PIECE // 2):
            return match.end()
    return PIECE


def _require_header(path: str, columns: Sequence[str]) -> None:
    with open_text(path, newline=None) as text:
        lines = islice(iter(lambda: text.readline(PIECE), ""), HEADER_ROWS)
        if not any(is_header(re.split("[\t,;|]", line.replace('"', "")), columns) for line in lines):
            raise DataError(
                f"A .txt file is one document in the column 'text'; the task reads {', '.join(map(repr, columns))}.",
                where=path,
                advice="For a table, put the names of the columns into the first line.",
            )
