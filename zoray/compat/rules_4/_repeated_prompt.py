"""Prompts under `data_rules: 4`. Only an exact copy of a prompt's messages is read once."""

from __future__ import annotations

from typing import Any

from zoray._core.data.chat.repeated_prompt import Exchange


def as_given(prompt: Any, answers: list[Any], is_plain: bool, place: str, rules: int) -> Exchange:
    """Return the prompt and the answers as the row has them."""
    return Exchange(prompt, answers)
