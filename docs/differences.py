"""docs/trl.md, with the table of intended differences as the code has it. The rest of the page is written by hand."""

from __future__ import annotations

import re
from pathlib import Path

from zoray._core.config.differences import DIFFERENCES

PAGE = Path(__file__).parent / "trl.md"

_HEAD = "| Zoray | TRL |\n|---|---|\n"


def markdown() -> str:
    """The whole page."""
    before, after = re.split(rf"{re.escape(_HEAD)}(?:\|.*\n)*", PAGE.read_text("utf-8"))
    rows = "".join(f"| {difference.zoray} | {difference.trl} |\n" for difference in DIFFERENCES)
    return before + _HEAD + rows + after
