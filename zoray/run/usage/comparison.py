"""Compares the tokens that a card's code makes of some rows with those that the run makes of them."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from zoray.data.encoders.base import Encoder
from zoray.data.encoders.supervised import tokenize_texts
from zoray.data.source import Row
from zoray.data.tokens import Example
from zoray.errors import reason
from zoray.run.usage.code import Code
from zoray.schema.tasks.reward import RewardTask


def first_difference(code: Code, exported: Any, encoder: Encoder[Any], rows: Sequence[Row]) -> str | None:
    """Say for which row the code, with the `exported` tokenizer, differs from the run's encoder; or return None.

    Raises:
        DataError: The run cannot read a row.
    """
    encode = code.encoder(exported)
    for cells, place in rows:
        try:
            encoded = encode(deepcopy(cells))
        except Exception as error:  # a prompt or a chat template may raise anything
            return f"fails on {place}: {reason(error)}"
        if not _agrees(code.kind, encoded, encoder, (cells, place)):
            return f"gives other tokens than the run for {place}"
    return None


def _agrees(kind: str, encoded: Any, encoder: Encoder[Any], row: Row) -> bool:
    task = encoder.task
    if kind == "head":
        cells, _ = row
        pairs = [cells[task.text_pair_column]] if task.text_pair_column else None
        expected = tokenize_texts(encoder.tokenizer, [cells[task.text_column]], pairs, task.max_length)
        return bool(encoded["input_ids"] == expected["input_ids"][0])
    *_, example = encoder.encode(iter([row]))  # of a chat with several, the last has the last turn
    tokens = list(example["tokens"])
    if kind == "masked":
        return bool(encoded == (tokens, example["start"][0]))
    if kind == "choices":
        return _has_choices(encoded, example)
    if isinstance(task, RewardTask):
        return bool(encoded == tokens)
    # How training cuts a prompt depends on its answer, which the card's code does not know.
    return any(example.get("cut", ())) or bool(encoded[: len(tokens)] == tokens[: len(encoded)])


def _has_choices(pairs: Sequence[tuple[list[int], list[int]]], example: Example) -> bool:
    if [len(before) for before, _ in pairs] != [max(1, start) for start in example["start"]]:
        return False
    if example["words"] and [answer for _, answer in pairs] != [[word] for word in example["words"]]:
        return False
    stored = [before + answer for (before, answer), size in zip(pairs, example["length"], strict=True) if size]
    return [token for tokens in stored for token in tokens] == list(example["tokens"])
