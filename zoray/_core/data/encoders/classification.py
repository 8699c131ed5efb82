"""`kind: classification` with a head: a text or a pair of texts, and the number of its class."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from zoray._core.data.class_labels.classes import Classes
from zoray._core.data.source import Row
from zoray._core.data.tokens import Example, chunks, clipped, without_frame
from zoray._core.schema import ClassificationTask
from zoray._core.versions import versioned
from zoray.errors import DataError

if TYPE_CHECKING:
    from transformers import BatchEncoding, PreTrainedTokenizerBase


def encode_texts(
    task: ClassificationTask, tokenizer: PreTrainedTokenizerBase, classes: Classes, rows: Iterator[Row]
) -> Iterator[Example]:
    """Yield the `tokens` of each row, their `types` for a pair of texts, its `label`, and whether it was `cut`."""
    for chunk in chunks(rows):
        texts = [cells[task.text_column] for cells, _ in chunk]
        pairs = [cells[task.text_pair_column] for cells, _ in chunk] if task.text_pair_column else None
        encoded = tokenize_texts(tokenizer, texts, pairs, task.max_length, classes.rules)
        types = encoded.get("token_type_ids") if pairs else None
        for index, (cells, place) in enumerate(chunk):
            tokens = encoded["input_ids"][index]
            if not tokens:
                what = f"The text {texts[index]!r:.40} has no tokens."
                raise DataError(
                    what, where=f"{place}, column {task.text_column}", advice="Fill it in, or remove the row."
                )
            yield {
                "tokens": tokens,
                "types": types[index] if types else [],
                "label": classes.of_cell(cells[task.label_column], task, place),
                "cut": [int(bool(encoded.encodings and encoded.encodings[index].overflowing))],
            }


def tokenize_texts(
    tokenizer: PreTrainedTokenizerBase, texts: list[str], pairs: list[str] | None, max_length: int, rules: int
) -> BatchEncoding:
    texts = [_clip(text, max_length, rules) for text in without_frame(tokenizer, texts, rules)]
    if pairs:
        between = "" if tokenizer.num_special_tokens_to_add(pair=True) else "\n"  # or nothing would separate them
        pairs = [between + _clip(text, max_length, rules) for text in without_frame(tokenizer, pairs, rules)]
    encoded: BatchEncoding = tokenizer(texts, pairs, truncation=True, max_length=max_length, verbose=False)
    return encoded


@versioned("rules", rules_1="_data:whole_text")
def _clip(text: str, max_length: int, rules: int) -> str:
    return clipped(text, max_length)
