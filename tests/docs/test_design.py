"""The tour of the code leads to files that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_files_of_the_tour_exist():
    prose = re.sub(r"```.*?```", "", (ROOT / "docs/design.md").read_text("utf-8"), flags=re.DOTALL)
    paths = set(re.findall(r"`([\w/]+\.(?:py|yaml))`", prose))
    assert "shards/zero3.py" in paths
    assert [path for path in paths if not ((ROOT / "zoray" / path).exists() or (ROOT / path).exists())] == []
