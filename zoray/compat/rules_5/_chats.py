"""Chats under `data_rules: 5`. A template's end marker is trained even if it is no token."""

from __future__ import annotations

from zoray._core.data.chat.completion import Stops
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.source import Cells


def no_marker(self: Stops, rules: int) -> str:
    """Return no text for the stop token to replace."""
    return ""


def plain_slice(self: Encoder, expression: str, cells: Cells, place: str) -> None:
    """Leave `messages[:-1]` to Jinja, which drops any last message, or the last character of JSON text."""


def no_prompt(paths: str | list[str], rules: int) -> None:
    """Recognize no prompt in whole chats."""
