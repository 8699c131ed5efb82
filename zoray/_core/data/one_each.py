"""Encodes the rows of a private run. A clip bounds an example, so each row must be one example, and no other's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy

from zoray._core.data.encoders.base import Encoder
from zoray._core.data.private_rows import unit_of
from zoray._core.data.source import Row
from zoray._core.data.tokens import Example
from zoray.errors import DataError


def encode_each_alone(
    encode: Callable[[Iterator[Row]], Iterator[Example]], encoder: Encoder, unit: str | None, rows: Iterator[Row]
) -> Iterator[Example]:
    """Yield at most one example for each row, or raise a `DataError`.

    Args:
        unit: The column of `privacy.unit`. Examples then have the column `unit`.
    """
    for row in rows:
        examples = list(encode(iter([row])))
        if len(examples) > 1:
            what = "A chat that gives several examples cannot be private, because each would get a clip of its own."
            advice = "Give earlier turns a weight of 0, or name a task.chat_template that does not rewrite them."
            raise DataError(what, where="privacy", advice=advice).free_of_data()
        if examples and list(encoder.finish(iter(deepcopy(examples)))) != examples:
            what = "Packed text cannot be private, because one row would shift all the sequences after it."
            advice = "Give a task.prompt, such as 'Text:', so that each row is an example."
            raise DataError(what, where="privacy", advice=advice).free_of_data()
        for example in examples:
            yield {**example, "unit": unit_of(row, unit)} if unit else example
