"""Finds the name that a misspelled one was meant to be. A name that only looks alike may mean something else."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from difflib import SequenceMatcher

_SAME_WORD = 0.75
"""Two words with this similarity differ by a slip: one letter in four is wrong, or two have changed places."""


def meant(wrong: object, names: Iterable[str]) -> str | None:
    """Return the name that has the same words as `wrong` but for slips, or None.

    Another word or another number makes another name: `ref_model` is not `model`, and `float64` is not `float16`.
    """
    words = _words(str(wrong))
    scores = {name: _similarity(words, _words(name)) for name in names}
    best = max(scores, key=scores.__getitem__, default=None)
    return best if best is not None and scores[best] >= _SAME_WORD else None


def _words(name: str) -> list[str]:
    return re.findall(r"[^\W\d_]+|\d+", unicodedata.normalize("NFKC", name).lower())


def _similarity(given: list[str], known: list[str]) -> float:
    """Return the similarity of the two words that differ most."""
    if "".join(given) == "".join(known):
        return 1.0
    if len(given) != len(known):
        return 0.0
    return min(map(_word_similarity, given, known), default=0.0)


def _word_similarity(given: str, known: str) -> float:
    if given.isdigit() or known.isdigit():
        return float(given == known)
    if given[0] != known[0]:
        return 0.0
    similarity = SequenceMatcher(None, given, known).ratio()
    is_abbreviation = len(given) >= 3 and known.startswith(given)
    return max(similarity, _SAME_WORD) if is_abbreviation else similarity
