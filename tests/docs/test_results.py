"""Benchmarks write their sections of RESULTS.md, and never credit a figure to a commit that did not measure it."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import common
from benchmarks.common import Row, write_section


def write(patch: pytest.MonkeyPatch, commit: str, figure: str, value: str) -> None:
    patch.setattr(common, "commit", lambda: commit)
    write_section("speed", "Speed", "python -m speed", [Row(figure, value, "reported", None)], "a machine", add=True)


def test_kept_rows_name_the_commit_that_measured_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = tmp_path / "RESULTS.md"
    page.write_text("# Results\n")
    monkeypatch.setattr(common, "RESULTS", page)
    write(monkeypatch, "aaa", "first", "1 s")
    write(monkeypatch, "bbb", "second", "2 s")
    write(monkeypatch, "ccc", "second", "3 s")
    write(monkeypatch, "ccc", "third", "4 s")
    text = page.read_text()
    rows = [line.split(" | ")[:2] for line in text.splitlines() if "reported" in line]
    assert rows == [["| first", "1 s; commit aaa"], ["| second", "3 s"], ["| third", "4 s"]]
    assert text.count("## Speed") == 1
    assert ", commit ccc\n" in text
    assert text.startswith("# Results\n\n<!-- speed -->\n")
