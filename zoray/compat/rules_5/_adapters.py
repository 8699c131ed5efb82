"""Continued adapters up to `model_rules: 5`."""

from __future__ import annotations


def no_added_tokens(config: object) -> None:
    """Return None: the size of an adapter's tokenizer does not resize the embeddings."""
