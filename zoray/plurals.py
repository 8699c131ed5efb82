"""Numbers with their nouns, for messages."""

from __future__ import annotations


def counted(number: int, noun: str) -> str:
    """Return a number with its noun: "1 pass", "1,024 passes"."""
    plural = "es" if noun.endswith("s") else "s"
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}{plural}"


def in_steps(number: int) -> str:
    """Return "1 step" or "1500 steps". Unlike in `counted`, the number has no comma, so `--step` accepts it."""
    return "1 step" if number == 1 else f"{number} steps"
