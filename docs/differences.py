"""The table of differences in `docs/trl.md`, from the one that the preview and a conversion's report print from."""

from __future__ import annotations

from pathlib import Path

from zoray.run_file.differences import DIFFERENCES

PAGE = Path(__file__).with_name("trl.md")

_HEAD = "| Zoray | TRL |\n|---|---|\n"


def markdown() -> str:
    """The whole page, with today's table."""
    before, after = PAGE.read_text("utf-8").split(_HEAD)
    rows = "".join(f"| {difference.zoray} | {difference.trl} |\n" for difference in DIFFERENCES)
    return before + _HEAD + rows + after[after.index("\n## ") :]
