"""The prompts of a reward task under `data_rules: 4`."""

from __future__ import annotations


def thinking_off(self: object) -> bool:
    """Switch thinking off, unless the run or a row switches it on."""
    return False
