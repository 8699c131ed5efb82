"""The manual agrees with the code. `mkdocs build --strict`, in `make lint`, checks its links."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from docs import generate
from tests.docs.pages import DOCS, PAGES, ROOT, code_blocks, sections
from zoray import Ledger
from zoray.ledger.commits import SketchUpdate, make_commit

README = ROOT / "README.md"

# For each row of the README's table "Measured": the rows of RESULTS.md that its two cells quote.
HEADLINES = {
    "`adamw`: held-out loss on E2E after 1,000 steps": ("e2e-1000: adamw", "e2e-1000: peft, r = 8"),
    "`adamw`: a whole short run in bfloat16": ("`zoray train` / TRL's fastest, both in bfloat16",) * 2,
    "`adamw`: time of a step at 10 Mbit/s, relative to no limit": (
        "a step of `adamw`, at 10 Mbit/s / without a limit",
        "a step of DDP with LoRA, r = 8, at 10 Mbit/s / without a limit",
    ),
    "a reward for one-word answers: time to TRL's result": ("wall time to TRL's final reward / TRL's, in float32",) * 2,
    "`spsa`: peak memory with all weights trained": ("all weights / inference", "all weights / inference"),
    "pause when the coordinator is killed": ("coordinator killed: time to the next commit, beyond a step", None),
}


def table_rows(text: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("| ")]


def figures(cell: str) -> set[str]:
    """Return the numbers of a cell with their units, but not its commit, or the range or seeds in parentheses."""
    cell = re.sub(r"\(.*?\)|; commit .*", "", cell)
    return set(re.findall(r"\d+(?:,\d{3})*(?:\.\d+)?(?:%| MB| MiB| s\b)?", cell))


@pytest.mark.parametrize("page", generate.PAGES, ids=lambda page: page.name)
def test_a_generated_page_is_current(page: Path) -> None:
    assert page.read_text("utf-8") == generate.PAGES[page](), "run `make docs`"


def test_the_readme_links_to_every_page() -> None:
    linked = set(re.findall(r"\(docs/([\w-]+\.md)\)", sections(README)["Manual"]))
    assert linked == {page.name for page in DOCS.glob("*.md")}


def test_the_headline_figures_are_those_that_were_measured() -> None:
    measured = {row[0]: row[1] for row in table_rows((ROOT / "benchmarks" / "RESULTS.md").read_text("utf-8"))}
    _, *rows = table_rows(sections(README)["Measured"])
    assert 0 < len(rows) <= 6
    assert {row[0] for row in rows} == set(HEADLINES), "name the source of each headline in HEADLINES"
    for headline, *cells in rows:
        for cell, source in zip(cells, HEADLINES[headline], strict=True):
            if source is None:
                assert not figures(cell), headline
            else:
                assert figures(cell) and figures(cell) <= figures(measured[source]), headline


def test_the_source_files_that_pages_name_exist() -> None:
    path = re.compile(r"`((?:zoray|actors|launch|benchmarks|configs|docs|k8s|tests)/[\w./-]*)`")
    named = {(page.name, name) for page in PAGES for name in path.findall(page.read_text("utf-8"))}
    assert named
    assert {(page, name) for page, name in named if not (ROOT / name).exists()} == set()


def test_every_environment_variable_has_its_line() -> None:
    variable = re.compile(r"\bZORAY_[A-Z_]+")
    sources = [path for package in ("zoray", "actors", "launch") for path in (ROOT / package).rglob("*.py")]
    used = {name for path in sources for name in variable.findall(path.read_text("utf-8"))}
    assert set(variable.findall((DOCS / "environment.md").read_text("utf-8"))) == used


def test_the_reader_on_the_page_of_formats_reads_a_ledger(tmp_path: Path) -> None:
    sketches = SketchUpdate(ranks=((1, 2),), etas=(0.5,), coefficients=b"\1\2")
    with Ledger.create(tmp_path, {"run_seed": 0}) as ledger:
        ledger.append(make_commit(0, 0.5, 1.0, 2.5, [1, -2], ledger.head, method_state=[3.0]))
        ledger.append(make_commit(1, 0.0, 1.0, 1.25, [], ledger.head, sketches=sketches))
    names: dict[str, Any] = {}
    (reader,) = code_blocks((DOCS / "formats.md").read_text("utf-8"), "python")
    exec(reader, names)
    data = bytearray(ledger.path.read_bytes())
    assert list(names["losses"](data)) == [2.5, 1.25]
    data[-33] ^= 1
    with pytest.raises(AssertionError):
        list(names["losses"](data))
