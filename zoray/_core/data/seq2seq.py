"""Examples and batches for encoder-decoder models. Importing this module needs no torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from zoray._core.data.tokens import Example
from zoray.errors import DataError

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedTokenizerBase

    from zoray._core.forward.batch import Batch


def encode_pairs(
    tokenizer: PreTrainedTokenizerBase, texts: Sequence[tuple[str, str, str]], max_length: int
) -> list[Example]:
    """Return the `tokens` of each source and then its target, the `start` of the target, and whether one was `cut`.

    They are tokenized apart, each with the tokenizer's special tokens. Each loses its end beyond `max_length`.

    Args:
        texts: has the source, target, and the place of the row for messages.

    Raises:
        DataError: a source or a target has no token.
    """
    sources = _tokenize(tokenizer, "text", [source for source, _, _ in texts], max_length)
    targets = _tokenize(tokenizer, "text_target", [target.strip() for _, target, _ in texts], max_length)
    examples: list[Example] = []
    for (source, source_cut), (target, target_cut), (_, _, place) in zip(sources, targets, texts, strict=True):
        if not source or not target:
            what = f"The {'target' if source else 'prompt'} has no token."
            raise DataError(what, where=place, advice="Remove the row, or complete it.")
        examples.append({"tokens": source + target, "start": [len(source)], "cut": [int(source_cut or target_cut)]})
    return examples


def _tokenize(
    tokenizer: PreTrainedTokenizerBase, argument: str, texts: list[str], max_length: int
) -> list[tuple[list[int], bool]]:
    """Return the tokens of each text, and whether it was cut.

    Translation models tokenize a `text_target` differently.
    """

    def tokens(given: list[str], **limits: Any) -> list[list[int]]:
        ids: list[list[int]] = tokenizer(**{argument: given}, verbose=False, **limits)["input_ids"]
        return ids

    results = []
    for text, ids in zip(texts, tokens(texts), strict=True):
        is_cut = len(ids) > max_length
        if is_cut:  # by the tokenizer, which keeps the special tokens at the end
            ids = tokens([text], truncation=True, max_length=max_length)[0]
        results.append((ids, is_cut))
    return results


def split_batch(rows: Sequence[torch.Tensor], starts: torch.Tensor, pad_id: int) -> Batch:
    """Return the sources as `input_ids` and `attention_mask`, and targets as `labels` with a width of their own."""
    from zoray._core.forward.batch import IGNORED

    sources = [row[:start] for row, start in zip(rows, starts.tolist(), strict=True)]
    targets = [row[start:] for row, start in zip(rows, starts.tolist(), strict=True)]
    return {
        "input_ids": _padded(sources, pad_id),
        "attention_mask": _padded([source.new_ones(len(source)) for source in sources], 0),
        "labels": _padded(targets, IGNORED),
    }


def _padded(rows: list[torch.Tensor], value: int) -> torch.Tensor:
    from torch.nn.utils.rnn import pad_sequence

    return pad_sequence(rows, batch_first=True, padding_value=value).long()
