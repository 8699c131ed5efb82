"""`exact` and `overlap` for a run with `Trait.SPACED_WORDS`: words are split at spaces, and lose their punctuation."""

from __future__ import annotations

import re
import string
from collections.abc import Sequence
from typing import Any

from zoray.rewards.answer_words import words_f1

_ARTICLES = re.compile(r"\b(a|an|the)\b")
_PUNCTUATION = re.compile(rf"(?!(?<=\d)[-./:](?=\d)|(?<!\w)[-.](?=\.?\d))[{re.escape(string.punctuation)}]")


def exact(answers: Sequence[str], answer: Sequence[Any]) -> list[float]:
    """Score 1 if a completion has the words of the column `answer`, and otherwise 0."""
    return [float(_words(text) in _references(right)) for text, right in zip(answers, answer, strict=True)]


def overlap(answers: Sequence[str], answer: Sequence[Any]) -> list[float]:
    """Score the F1 of a completion's words against the column `answer`."""
    pairs = zip(answers, answer, strict=True)
    return [max(words_f1(_words(text), reference) for reference in _references(right)) for text, right in pairs]


def _words(text: str) -> list[str]:
    text = text.lower()
    plain = _PUNCTUATION.sub("", text)
    return _ARTICLES.sub(" ", plain).split() or plain.split() or text.split()


def _references(cell: Any) -> list[list[str]]:
    values = cell if isinstance(cell, list) else [cell]
    integers = [int(value) for value in values if isinstance(value, float) and value.is_integer()]
    return [_words(str(value)) for value in (*values, *integers)]
