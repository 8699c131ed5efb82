"""`kind: classification` with a head: a text or a pair of texts, and the number of its class."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from zoray.compat._rules import versioned
from zoray.data.class_labels.classes import Classes
from zoray.data.source import Row
from zoray.data.tokens import Example, chunks, clipped
from zoray.errors import DataError
from zoray.schema import ClassificationTask

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def encode_texts(
    task: ClassificationTask, tokenizer: PreTrainedTokenizerBase, classes: Classes, rows: Iterator[Row]
) -> Iterator[Example]:
    """Yield the `tokens` of each row, their `types` for a pair of texts, its `label`, and whether it was `cut`."""

    def texts_of(chunk: list[Row], column: str) -> list[str]:
        return [_clip(cells[column], task.max_length, classes.rules) for cells, _ in chunk]

    for chunk in chunks(rows):
        texts = texts_of(chunk, task.text_column)
        pairs = texts_of(chunk, task.text_pair_column) if task.text_pair_column else None
        if pairs and not tokenizer.num_special_tokens_to_add(pair=True):
            pairs = [f"\n{text}" for text in pairs]  # nothing else would be between them
        encoded = tokenizer(texts, pairs, truncation=True, max_length=task.max_length, verbose=False)
        types = encoded.get("token_type_ids") if pairs else None
        for index, (cells, place) in enumerate(chunk):
            tokens = encoded["input_ids"][index]
            if not tokens:
                raise DataError("The text has no tokens.", where=place, advice="Remove the row.")
            yield {
                "tokens": tokens,
                "types": types[index] if types else [],
                "label": [classes.number(cells[task.label_column], place)],
                "cut": [int(bool(encoded.encodings and encoded.encodings[index].overflowing))],
            }


@versioned("rules", rules_1="_data:whole_text")
def _clip(text: str, max_length: int, rules: int) -> str:
    return clipped(text, max_length)
