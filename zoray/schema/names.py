"""Looks up the names in a run file: the class that a name stands for, or the name that a typo was meant to be."""

from __future__ import annotations

import inspect
import re
import unicodedata
from collections.abc import Iterable, Mapping
from difflib import SequenceMatcher
from typing import Any

from zoray.errors import ConfigError
from zoray.schema.section import invalid
from zoray.user_code.functions import import_name

_PUBLIC_BASES = {"optimizer": "zoray.SlopeOptimizer", "loss": "zoray.Loss", "task.kind": "zoray.TaskSection"}

_SAME_WORD = 0.75
"""Least similarity of a word and its typo: one letter in four is wrong, or two are swapped."""


def find_part(parts: Mapping[str, Any], name: object, key: str, base: type, task: Any) -> Any:
    """Return what a key names: an entry of `parts`, or the user's `package.module:Class`.

    Args:
        base: Class from which the user's must derive.
        task: The section `task`, validated or not. Its `functions_dir` may have the user's module.
    """
    name = str(name)
    if name in parts:
        return parts[name]
    if not re.fullmatch(r"[\w.]+:\w+", name):
        close = meant(name, parts)
        advice = f"Use {', '.join(parts)}, or a class of your own: package.module:Class."
        raise invalid(key, f"There is no {key} {name!r}.", f"Did you mean {close}?" if close else advice)
    folder = task.get("functions_dir") if isinstance(task, Mapping) else getattr(task, "functions_dir", None)
    try:
        part = import_name(name, key, folder if isinstance(folder, str) else None)
    except ConfigError as error:
        raise invalid(key, error.what, error.advice or "") from error
    if not (isinstance(part, type) and issubclass(part, base)):
        what = f"{name} is not a subclass of {_PUBLIC_BASES[key]}."
        raise invalid(key, what, "Derive it from that class, as docs/python.md shows.")
    if inspect.isabstract(part):
        missing = ", ".join(sorted(vars(part)["__abstractmethods__"]))
        raise invalid(key, f"{name} lacks these methods: {missing}.", "Write them, as docs/python.md shows.")
    return part


def meant(wrong: object, names: Iterable[str]) -> str | None:
    """Return the name that has the same words as `wrong` but for typos, or None.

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
